// Package uptime has a clock that goes on while the machine is suspended, and that nobody can set.
package uptime

import "time"

var start = time.Now()

// Now returns the time since some fixed moment. Tests replace it to imitate a suspension.
var Now = read
