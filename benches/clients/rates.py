"""Prints the puts and linearizable gets per second of the Python library. See benches/figures/steps.py."""

import asyncio
import json
import random
import statistics
import sys
import time
from collections.abc import Awaitable, Callable

from meridian_kv import AsyncClient

KEYS = 100_000
CALLERS = 256
ROUNDS = 3
ROUND_S = 2
VALUE = b"v" * 256

Call = Callable[[str], Awaitable[object]]


async def caller(call: Call, end: float) -> int:
    done = 0
    while time.monotonic() < end:
        if await call(f"k{random.randrange(KEYS)}") is None:
            sys.exit("a row is missing")
        done += 1
    return done


async def one_round(call: Call) -> float:
    began = time.monotonic()
    done = await asyncio.gather(*[caller(call, began + ROUND_S) for _ in range(CALLERS)])
    return sum(done) / (time.monotonic() - began)


async def rate(call: Call) -> float:
    await one_round(call)  # opens the connections
    return statistics.median([await one_round(call) for _ in range(ROUNDS)])


async def main() -> None:
    async with AsyncClient(sys.argv[1].split(",")) as client:
        rows = client.keyspace("rates")
        put = await rate(lambda key: rows.put(key, VALUE))
        get = await rate(rows.get)
    print(json.dumps({"put": put, "get": get}))


asyncio.run(main())
