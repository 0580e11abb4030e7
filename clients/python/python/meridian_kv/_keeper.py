"""Passes its input to a command, and stops that after an empty line or the end of the input: `_keeper.py SECONDS COMMAND …`.

The operating system closes the pipe when the process at its other end dies, so the command never outlives that one.
After SIGTERM, the command has SECONDS to end.
"""

import subprocess
import sys
import threading
from contextlib import suppress


def main() -> int:
    seconds, command = float(sys.argv[1]), sys.argv[2:]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0)

    def stop_at_end_of_input() -> None:
        assert process.stdin is not None
        # A buffer would have a lock, which this thread could hold at the exit.
        with suppress(BrokenPipeError), open(0, "rb", buffering=0) as lines:
            while (line := lines.readline()).strip():
                process.stdin.write(line)
        process.terminate()
        try:
            process.wait(seconds)
        except subprocess.TimeoutExpired:
            process.kill()

    threading.Thread(target=stop_at_end_of_input, daemon=True).start()
    return process.wait()


if __name__ == "__main__":
    sys.exit(main())
