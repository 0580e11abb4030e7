"""Refuses functions of transactions that would return before any of their code has run."""

from __future__ import annotations

import inspect
from types import AsyncGeneratorType, CoroutineType, GeneratorType

MESSAGE = (
    "the function of a transaction must run when it is called, so it cannot be a generator; "
    "an `async def` needs an AsyncClient, and must await what it calls"
)


def check_body(body: object, *, is_async: bool) -> None:
    """Raises `TypeError` for a generator, and for an `async def` that nothing would await."""
    # An event loop can await a generator of `types.coroutine`, and refuses all others by itself.
    if not is_async and (inspect.iscoroutinefunction(body) or inspect.isgeneratorfunction(body)):
        raise TypeError(MESSAGE)
    if inspect.isasyncgenfunction(body):
        raise TypeError(MESSAGE)


def check_result(result: object, transaction: object) -> None:
    """Raises `TypeError` for code that still needs the transaction, as a `lambda` around a generator returns it."""
    if isinstance(result, GeneratorType):
        frame = result.gi_frame
    elif isinstance(result, CoroutineType):
        frame = result.cr_frame
    elif isinstance(result, AsyncGeneratorType):
        frame = result.ag_frame
    else:
        return
    if frame and any(value is transaction for value in frame.f_locals.values()):
        if isinstance(result, CoroutineType):
            result.close()  # Otherwise Python also warns that it was never awaited.
        raise TypeError(MESSAGE)
