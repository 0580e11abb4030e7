"""Runs the tests for Node.js, and the programs in docs/use/grpc.md."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from dataclasses import asdict
from pathlib import Path

import pytest
from conftest import Cluster


def test_the_recipe_for_node(cluster: Cluster) -> None:
    environment = {**os.environ, "CLUSTER": json.dumps(asdict(cluster))}
    subprocess.run(["node", "tests/node.test.mjs"], env=environment, check=True, timeout=600)


@pytest.mark.parametrize(
    ("language", "command"), [("python", [sys.executable]), ("js", ["node", "--input-type=module"])]
)
def test_the_program_in_the_document(cluster: Cluster, language: str, command: list[str]) -> None:
    (program,) = re.findall(f"```{language}\n(.*?)```", Path("grpc.md").read_text(), re.DOTALL)
    program = re.sub(r"127\.0\.0\.1:717(\d)", lambda found: cluster.addresses[int(found[1])], program)
    program = program.replace("visits", f"visits/{language}")
    done = subprocess.run(command, input=program, stdout=subprocess.PIPE, text=True, check=True, timeout=600)
    assert done.stdout.split() == ["world", "1", "world", "NOT_A_NUMBER"]
