//go:build linux || darwin

package uptime

import (
	"time"

	"golang.org/x/sys/unix"
)

func read() time.Duration {
	var now unix.Timespec
	if unix.ClockGettime(clock, &now) != nil {
		// A sandbox may lack this clock. It does so from the start.
		return time.Since(start)
	}
	return time.Duration(now.Nano())
}
