package uptime

import "golang.org/x/sys/unix"

// Unlike that of Linux, this clock counts sleep.
const clock = unix.CLOCK_MONOTONIC
