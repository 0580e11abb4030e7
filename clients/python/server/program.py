"""Puts the program into the wheel: that at $MERIDIAN_BIN, or else one that cargo builds now."""

from __future__ import annotations

import os
import platform
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

CHECKOUT = Path(__file__).resolve().parents[3]
ELF_MACHINES = {62: "x86_64", 183: "aarch64"}


def build() -> Path:
    subprocess.run(["cargo", "build", "--profile", "dist", "--locked", "--bin", "meridian"], cwd=CHECKOUT, check=True)
    return Path(os.environ.get("CARGO_TARGET_DIR", CHECKOUT / "target"), "dist", "meridian")


def platform_of(program: Path) -> tuple[str, list[str]]:
    """The platform in the name of the wheel, and the flags of deploy/licences.py."""
    with program.open("rb") as file:
        header = file.read(20)
    if not header.startswith(b"\x7fELF"):
        if sys.platform != "darwin":
            raise RuntimeError(f"{program} is no program for Linux; the server runs only there and on macOS")
        return f"macosx_11_0_{platform.machine()}", []

    machine = ELF_MACHINES.get(header[18])
    flags = [f"--target={machine}-unknown-linux-gnu"] if machine else []
    machine = machine or platform.machine()
    versions = subprocess.run(["readelf", "--version-info", program], check=True, stdout=subprocess.PIPE).stdout
    needed = re.findall(rb"GLIBC_(\d+)\.(\d+)", versions)
    if not needed:
        # A static program runs with any C library.
        return f"manylinux_2_17_{machine}.musllinux_1_1_{machine}", [*flags, "--static"]

    # pip refuses the wheel where the C library is older than the program needs.
    major, minor = max((int(major), int(minor)) for major, minor in needed)
    return f"manylinux_{major}_{minor}_{machine}", flags


class Program(BuildHookInterface[Any]):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        program = Path(os.environ.get("MERIDIAN_BIN") or build())
        name, flags = platform_of(program)
        build_data["tag"] = f"py3-none-{name}"
        build_data["shared_scripts"][str(program)] = "meridian"

        self.folder = tempfile.TemporaryDirectory()
        licences = Path(self.folder.name, "licences")
        with licences.open("wb") as file:
            subprocess.run([sys.executable, "deploy/licences.py", *flags], cwd=CHECKOUT, check=True, stdout=file)
        build_data["extra_metadata"][str(licences)] = "LICENSES-OF-LIBRARIES"
        build_data["extra_metadata"][str(CHECKOUT / "LICENSE")] = "LICENSE"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self.folder.cleanup()
