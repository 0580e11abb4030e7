"""Lets `async with client.lease(10)` work like `async with await client.lease(10)`."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from functools import wraps
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T", bound=AbstractAsyncContextManager[Any, None])


class Entering(Coroutine[Any, Any, T]):
    """A coroutine whose result is a context manager. It can be awaited, run as a task, or entered."""

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Generator[Any, None, T]:
        return self._coroutine.__await__()

    def send(self, value: Any, /) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    async def __aenter__(self) -> T:
        self._entered = await self._coroutine
        await self._entered.__aenter__()
        return self._entered

    async def __aexit__(self, *error: Any) -> None:
        await self._entered.__aexit__(*error)


def enterable(method: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Entering[T]]:
    """Makes a method return an `Entering`. The blocking classes do not need it."""

    @wraps(method)
    def wrapped(*args: P.args, **named: P.kwargs) -> Entering[T]:
        return Entering(method(*args, **named))

    inspect.markcoroutinefunction(wrapped)  # for mocks, which look whether a method is awaited
    return wrapped
