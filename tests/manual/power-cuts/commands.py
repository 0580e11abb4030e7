"""The command line as the client of a node."""

import subprocess
import time
import zlib


class Refused(Exception):
    """A command has failed."""


def meridian(program, port, *words, stdin=b""):
    """The output of a command."""
    env = {"MERIDIAN_ENDPOINTS": f"127.0.0.1:{port}", "MERIDIAN_DEADLINE": "60s"}
    done = subprocess.run([program, *words], input=stdin, capture_output=True, env=env, timeout=600, check=False)
    if done.returncode:
        raise Refused(f"{' '.join(map(str, words))}: {done.stderr.decode()[-300:]}")
    return done.stdout.decode()


def until_done(seconds, work):
    """Repeats a command until it succeeds."""
    end = time.monotonic() + seconds
    while True:
        try:
            return work()
        except Refused:
            if time.monotonic() > end:
                raise
            time.sleep(0.05)


def summary(value):
    """A short form of a row's value. None stands for no row."""
    return value and f"{value[:8]}/{zlib.crc32(value.encode()):08x}"
