#!/usr/bin/env python3
"""Prints the licences of all libraries in the binary, for packages.

Run it in the repository. Each text is printed once, with the libraries that it covers.
"""

import argparse
import json
import os
import subprocess
from pathlib import Path

NAMES = ("licen", "copying", "notice", "unlicense")
# The files with the licences of glibc: in Debian and Ubuntu, and in Fedora and its relatives.
GLIBC_TEXTS = (
    ("/usr/share/doc/libc6/copyright", "/usr/share/common-licenses/LGPL-2.1"),
    ("/usr/share/licenses/glibc/LICENSES", "/usr/share/licenses/glibc/COPYING.LIB"),
)
GLIBC_NOTICE = """\
This program contains the GNU C Library, under the GNU Lesser General Public
License, version 2.1 or later. You may change that library, and link Meridian
with your version: install it, and run deploy/static.sh in the source package,
meridian-VERSION-source.tar.gz. If you give this program to others, give them
that package and the sources of the library, too."""


def cargo(*arguments: str) -> str:
    return subprocess.run(["cargo", *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout


def libraries(targets: list[str]) -> list[dict]:
    """The packages that the binary consists of, without those that only build or test it."""
    host = subprocess.run(["rustc", "-vV"], check=True, stdout=subprocess.PIPE, text=True).stdout
    host = next(line.split()[1] for line in host.splitlines() if line.startswith("host:"))
    platforms = [f"--filter-platform={target}" for target in targets or [host]]
    data = json.loads(cargo("metadata", "--format-version=1", "--locked", *platforms))
    nodes = {node["id"]: node for node in data["resolve"]["nodes"]}
    root = data["resolve"]["root"]
    found, todo = set(), [root]
    while todo:
        package = todo.pop()
        if package in found:
            continue
        found.add(package)
        for dependency in nodes[package]["deps"]:
            if any(kind["kind"] is None for kind in dependency["dep_kinds"]):
                todo.append(dependency["pkg"])
    # Our own crates have no source: they are part of this repository.
    packages = [package for package in data["packages"] if package["id"] in found and package["source"]]
    return sorted(packages, key=lambda package: package["name"])


def glibc_text() -> str:
    for files in GLIBC_TEXTS:
        if all(Path(file).is_file() for file in files):
            return "\n\n".join([GLIBC_NOTICE, *(Path(file).read_text("utf-8", "replace").strip() for file in files)])
    raise SystemExit("error: the licence of glibc was not found; set MERIDIAN_BIN to a binary that is not static")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--static", action="store_true", help="the binary contains the C library of this machine")
    parser.add_argument("--target", action="append", default=[], help="a target of Rust; by default this machine")
    options = parser.parse_args()
    static = options.static
    packages = libraries(options.target)
    texts: dict[str, list[str]] = {}
    print("Meridian contains these libraries. Where a licence offers a choice, any of them holds.\n")
    if static:
        glibc = os.confstr("CS_GNU_LIBC_VERSION")
        texts[glibc_text()] = [glibc]
        print(f"{glibc}: LGPL-2.1-or-later")
        print("libgcc: GPL-3.0-or-later WITH GCC-exception-3.1")
    print("Rust's standard library: MIT OR Apache-2.0")
    for package in packages:
        name = f"{package['name']} {package['version']}"
        print(f"{name}: {package['license'] or 'see its text'}")
        # Subfolders have the licences of bundled code, such as the C sources of mimalloc.
        for file in sorted(Path(package["manifest_path"]).parent.rglob("*")):
            if file.is_file() and file.name.lower().startswith(NAMES) and file.suffix.lower() in ("", ".md", ".txt"):
                texts.setdefault(file.read_text("utf-8", "replace").strip(), []).append(name)
    for text, covered in texts.items():
        print(f"\n{'=' * 80}\n{', '.join(dict.fromkeys(covered))}\n{'=' * 80}\n\n{text}")


if __name__ == "__main__":
    main()
