"""The programs in `docs/use/python.md` work."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from meridian_kv.testing import Cluster

MANUAL = Path(__file__).parents[3] / "docs" / "use" / "python.md"


@pytest.mark.parametrize("splits", [[], ["b", "n", "user/b"]])
def test_every_program_runs(splits: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    programs = re.findall(r"```python\n(.*?)```", MANUAL.read_text(), re.DOTALL)
    assert len(programs) > 5
    with Cluster(1) as cluster:
        for at in splits:
            cluster.split("default", at)
        for program in programs:
            exec(compile(program.replace("127.0.0.1:7170", cluster.addresses[0]), str(MANUAL), "exec"), {})
    assert capsys.readouterr().out.startswith("b'1987'\nb'user/anna' 1987\n")
