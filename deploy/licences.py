#!/usr/bin/env python3
"""Prints the licences of all libraries in the binary, for packages.

Run it in the repository. Each text is printed once, with the libraries that it covers.
"""

import json
import subprocess
from pathlib import Path

NAMES = ("licen", "copying", "notice", "unlicense")


def cargo(*arguments: str) -> str:
    return subprocess.run(["cargo", *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout


def libraries() -> list[dict]:
    """The packages that the binary consists of, without those that only build or test it."""
    host = subprocess.run(["rustc", "-vV"], check=True, stdout=subprocess.PIPE, text=True).stdout
    host = next(line.split()[1] for line in host.splitlines() if line.startswith("host:"))
    data = json.loads(cargo("metadata", "--format-version=1", "--locked", "--filter-platform", host))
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


def main() -> None:
    packages = libraries()
    texts: dict[str, list[str]] = {}
    print("Meridian contains these libraries. Where a licence offers a choice, any of them holds.\n")
    for package in packages:
        name = f"{package['name']} {package['version']}"
        print(f"{name}: {package['license'] or 'see its text'}")
        for file in sorted(Path(package["manifest_path"]).parent.iterdir()):
            if file.is_file() and file.name.lower().startswith(NAMES) and file.suffix.lower() in ("", ".md", ".txt"):
                texts.setdefault(file.read_text("utf-8", "replace").strip(), []).append(name)
    for text, covered in texts.items():
        print(f"\n{'=' * 80}\n{', '.join(dict.fromkeys(covered))}\n{'=' * 80}\n\n{text}")


if __name__ == "__main__":
    main()
