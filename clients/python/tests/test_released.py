"""The package still has everything that its last release had: names, fields, and calls with all their arguments.

`tests/released/*/python.json` has the public interface of that release. `python tests/test_released.py` prints the one of
today, to record a new release. Never edit a recorded file to make this test pass.
"""

from __future__ import annotations

import ast
import json
from pathlib import Path
from typing import Any

import pytest

SOURCES = Path(__file__).parents[1] / "python/meridian_kv"
RECORDS = sorted((Path(__file__).parents[3] / "tests/released").glob("*/python.json"))
#: What a program can import. The names in `_core.pyi` that `__init__.py` does not export are internal.
PUBLIC = ["_async.py", "_errors.py", "_results.py", "_sync.py", "keys.py", "messages.py", "pytest_plugin.py", "testing.py"]
EXPORTED_CORE = ["Row", "Written", "Session"]
#: What release 0.9 has removed on purpose: an error has only its `kind`.
REMOVED_NAMES = {"errors.MeridianError.reason"}
REMOVED_ARGUMENTS = {"errors.MeridianError.__init__": "reason"}


def arguments(function: ast.FunctionDef | ast.AsyncFunctionDef) -> list[list[str | None]]:
    """Each argument as kind, name and default; the default is `None` if the argument must be given."""
    found, all_of = [], function.args
    by_place = [("place", each) for each in all_of.posonlyargs] + [("any", each) for each in all_of.args]
    defaults = [None] * (len(by_place) - len(all_of.defaults)) + [ast.unparse(each) for each in all_of.defaults]
    for (kind, argument), default in zip(by_place, defaults, strict=True):
        found.append([kind, argument.arg, default])
    if all_of.vararg:
        found.append(["rest", "", ""])
    for argument, value in zip(all_of.kwonlyargs, all_of.kw_defaults, strict=True):
        found.append(["name", argument.arg, ast.unparse(value) if value else None])
    return found


def interface() -> dict[str, Any]:
    """The public names of the package. A call has its arguments, a class its bases, a field nothing."""
    found: dict[str, Any] = {}

    def add(body: list[ast.stmt], inside: str) -> None:
        for node in body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                found[inside + node.name] = [ast.unparse(base) for base in node.bases]
                add(node.body, f"{inside}{node.name}.")
            elif isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
                if not node.name.startswith("_") or node.name in ("__init__", "__new__"):
                    found[inside + node.name] = arguments(node)
            elif isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
                if not node.target.id.startswith("_"):
                    found[inside + node.target.id] = []

    for name in PUBLIC:
        add(ast.parse((SOURCES / name).read_text(encoding="utf-8")).body, f"{name.removesuffix('.py').lstrip('_')}.")
    core = ast.parse((SOURCES / "_core.pyi").read_text(encoding="utf-8")).body
    add([node for node in core if isinstance(node, ast.ClassDef) and node.name in EXPORTED_CORE], "core.")
    return found


def is_kept(before: list[Any], now: list[Any]) -> bool:
    """Whether every call that was possible before is possible now and means the same."""
    if before and isinstance(before[0], str):
        return before == now  # the bases of a class
    # The old calls give each argument that was required, so a new default changes none of them.
    required = {name for _kind, name, default in before if default is None}
    now = [[kind, name, None if name in required else default] for kind, name, default in now]
    by_place = [argument for argument in before if argument[0] in ("place", "any")]
    new = [argument for argument in now if argument not in before]
    return (
        by_place == [argument for argument in now if argument[0] in ("place", "any")][: len(by_place)]
        and all(argument in now for argument in before)
        and all(default is not None for _kind, _name, default in new)
    )


@pytest.mark.parametrize("record", RECORDS, ids=lambda record: record.parent.name)
def test_every_name_and_argument_of_a_release_is_there(record: Path) -> None:
    before, now = json.loads(record.read_text(encoding="utf-8")), interface()
    assert len(before) > 200
    for name in REMOVED_NAMES:
        del before[name]
    for name, removed in REMOVED_ARGUMENTS.items():
        before[name] = [argument for argument in before[name] if argument[1] != removed]

    missing = sorted(name for name in before if name not in now)
    assert not missing
    changed = {name: (was, now[name]) for name, was in before.items() if not is_kept(was, now[name])}
    assert not changed


def test_a_lost_argument_is_noticed() -> None:
    before = [["any", "self", None], ["any", "key", None], ["name", "ttl", "None"]]
    assert is_kept(before, [*before, ["name", "new", "None"]])
    assert not is_kept(before, before[:2]), "an argument is gone"
    assert not is_kept(before, [before[0], ["any", "name", None], *before[2:]]), "an argument has another name"
    assert not is_kept(before, [*before, ["name", "new", None]]), "a new argument must be given"


if __name__ == "__main__":
    lines = [f"{json.dumps(name)}: {json.dumps(was)}" for name, was in sorted(interface().items())]
    print("{\n" + ",\n".join(lines) + "\n}")
