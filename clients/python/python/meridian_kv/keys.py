"""Keys from parts. They sort as their parts do, and have the same bytes in all libraries.

>>> key("city", "New York", Int(-42))
'city#New%20York#Y57#'
>>> parts(b"city#New%20York#Y57#", str, str, Int)
('city', 'New York', -42)
"""

from __future__ import annotations

import math
import operator
import struct
from contextlib import suppress
from typing import TYPE_CHECKING, Any, SupportsIndex
from urllib.parse import unquote

if TYPE_CHECKING:
    from typing import Self

__all__ = ["Float", "Int", "end_of", "key", "parts"]

_SIGN = 1 << 63
_ALL_BITS = (1 << 64) - 1
_ESCAPES = {code: f"%{code:02X}" for code in range(ord("%") + 1)}
_COMPLEMENT = str.maketrans("0123456789", "9876543210")


class Int(int):
    """A part that is an integer of 64 bits."""

    def __new__(cls, number: SupportsIndex) -> Self:
        return super().__new__(cls, operator.index(number))


class Float(float):
    """A part that is a floating-point number."""


def key(*values: str | Int | Float) -> str:
    """Makes a key. A key of the first parts is a prefix.

    Raises:
        TypeError: For a plain number. 2 and 2.0 have different forms, so name the type.
        ValueError: For NaN, a lone surrogate, or an integer beyond 64 bits.
    """
    return "".join(_encode(value) + "#" for value in values)


def end_of(first: str | Int | Float, *others: str | Int | Float) -> str:
    """A bound above all keys that begin with these parts, and below all higher ones.

    So the range from `key("score", Int(6))` to `end_of("score", Int(8))` has the scores 6, 7 and 8.
    """
    # `$` follows `#`, and parts have it only in an escaped form.
    return key(first, *others)[:-1] + "$"


def parts(whole: str | bytes, *types: type[str | Int | Float]) -> tuple[Any, ...]:
    """The inverse of `key`. Raises `ValueError` unless `key` makes exactly this key from parts of these types."""
    with suppress(ValueError, OverflowError):
        text = whole if isinstance(whole, str) else whole.decode()
        found = tuple(_decode(form, kind) for form, kind in zip(text.split("#")[:-1], types, strict=True))
        if key(*found) == text:
            return found
    raise ValueError(f"the key {whole!r} has other parts")


def _encode(value: object) -> str:
    if isinstance(value, str):
        value.encode()  # refuses lone surrogates
        return value.translate(_ESCAPES)

    if isinstance(value, Int):
        if not -_SIGN <= value < _SIGN:
            raise ValueError("an integer in a key must fit into 64 bits")
        digits = str(abs(value))
        if value >= 0:
            return chr(ord("a") + len(digits) - 1) + digits
        return chr(ord("Z") - len(digits) + 1) + digits.translate(_COMPLEMENT)

    if isinstance(value, Float):
        if math.isnan(value):
            raise ValueError("NaN has no order, so it cannot be a part of a key")
        bits = int.from_bytes(struct.pack(">d", value), "big")
        # This also gives -0.0 the form of 0.0.
        return f"{bits ^ _ALL_BITS if value < 0 else bits | _SIGN:016x}"

    raise TypeError(f"a part of a key is a str, Int(…) or Float(…), not {type(value).__name__}")


def _decode(form: str, kind: type[object]) -> str | Int | Float:
    """May accept a wrong form, because `parts` encodes the result again."""
    if kind is str:
        return unquote(form)
    if kind is Int:
        return Int(int(form[1:]) if form >= "a" else -int(form[1:].translate(_COMPLEMENT)))
    if kind is Float:
        ordered = int(form, 16)
        bits = ordered ^ (_ALL_BITS if ordered < _SIGN else _SIGN)
        return Float(struct.unpack(">d", bits.to_bytes(8, "big"))[0])
    raise TypeError("the type of a part is str, Int or Float")
