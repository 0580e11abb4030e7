//go:build !linux && !darwin

package uptime

import "time"

// On Windows, Go's own clock counts sleep.
func read() time.Duration { return time.Since(start) }
