#!/usr/bin/env python3
"""Builds the manual as a site with search, which a browser opens from the disk. Needs mdBook 0.5.

The pages link to the source code, which the site lacks. Such a link becomes its text. All other links are checked.
"""

import argparse
import posixpath
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
CONTENTS = "docs/SUMMARY.md"
LINK = re.compile(r"(!?)\[((?:[^\[\]]|\[[^\]]*\])*)\]\(([^)\s]+)\)")
# The site has copies of such files, because readers use them as they are.
COPIED = re.compile(r"deploy/.*\.(yaml|toml|json|service|timer)|proto/.*\.proto|.*\.(png|svg)")


class Failure(Exception):
    """The site cannot be built."""


def resolved(page: str, link: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(page), link))


def staged(path: str) -> str:
    """mdBook turns README.md into index.html, but does not change the links to it."""
    return re.sub(r"README\.md\b", "index.md", path)


def write(file: Path, content: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content)


def stage_page(page: str, pages: list[str], folder: Path) -> None:
    def relink(found: re.Match[str]) -> str:
        mark, text, link = found.groups()
        if "://" in link or link.startswith("#"):
            return found[0]
        target = resolved(page, link.partition("#")[0])
        if COPIED.fullmatch(target):
            write(folder / target, (ROOT / target).read_bytes())
        elif target not in pages:
            return text
        return f"{mark}[{text}]({staged(link)})"

    # The odd parts are code.
    parts = (ROOT / page).read_text(encoding="utf-8").split("```")
    parts[::2] = [LINK.sub(relink, prose) for prose in parts[::2]]
    write(folder / staged(page), "```".join(parts).encode())


def stage(book: Path) -> None:
    contents = (ROOT / CONTENTS).read_text(encoding="utf-8")
    pages = [resolved(CONTENTS, link) for _, _, link in LINK.findall(contents)]
    for page in pages:
        stage_page(page, pages, book / "pages")
    moved = LINK.sub(lambda found: f"[{found[2]}]({staged(resolved(CONTENTS, found[3]))})", contents)
    write(book / "pages/SUMMARY.md", moved.encode())
    shutil.copy(ROOT / "docs/book.toml", book)


def broken_links(site: Path) -> list[str]:
    # 404.html is for a web server, and has absolute links.
    texts = {file: file.read_text(encoding="utf-8") for file in site.rglob("*.html") if file.name != "404.html"}
    broken = []
    for file, text in texts.items():
        for link in re.findall(r'<(?:a|img)\b[^>]* (?:href|src)="([^":]+)"', text):
            path, _, anchor = link.partition("#")
            target = (file.parent / path).resolve() if path else file
            if not target.exists() or (anchor and f'id="{anchor}"' not in texts.get(target, "")):
                broken.append(f"{file.relative_to(site)}: {link}")
    return broken


def build(site: Path) -> None:
    if not shutil.which("mdbook"):
        raise Failure("mdbook is not installed: `cargo install --locked mdbook --version '^0.5'`")
    if site.exists() and (not site.is_dir() or any(site.iterdir())):
        raise Failure(f"{site} exists already; name a new or an empty folder")
    with tempfile.TemporaryDirectory() as scratch:
        book = Path(scratch).resolve()
        stage(book)
        built = subprocess.run(["mdbook", "build", book], capture_output=True, text=True, check=False)
        # mdBook only warns of text that it takes for HTML, and drops that text.
        if built.returncode != 0 or re.search(r"\b(WARN|ERROR)\b", built.stderr):
            raise Failure(f"mdbook has failed:\n{built.stderr}")
        if broken := broken_links(book / "book"):
            raise Failure("these links lead nowhere:\n" + "\n".join(broken))
        shutil.copytree(book / "book", site, dirs_exist_ok=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="a new or an empty folder for the site")
    site: Path = parser.parse_args().folder
    try:
        build(site)
    except (Failure, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    print(site / "index.html")
    return 0


if __name__ == "__main__":
    sys.exit(main())
