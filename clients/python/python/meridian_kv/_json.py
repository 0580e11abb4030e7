"""Values as JSON."""

from __future__ import annotations

import json
from typing import Any, NoReturn

from ._errors import InvalidFieldError


def to_json(value: object) -> bytes:
    """Encodes a value as JSON, for any write. `Row.json()` decodes it.

    >>> users.put("anna", to_json({"born": 1987}))

    Raises:
        TypeError: JSON has no such type.
        ValueError: A number is `nan` or infinite. Other languages could not read it.
    """
    return json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()


def from_json(key: bytes | int, value: bytes) -> Any:
    """Decodes the value of the row with this key."""
    try:
        return json.loads(value.decode(), parse_constant=_refuse)
    except (ValueError, RecursionError) as error:
        raise InvalidFieldError(f"the value of the row {key!r} is no JSON: {error}", field="value") from None


def _refuse(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is no number")
