"""Collects the sources of the manual's site in `build/site/sources`, for `make site`.

The site has every file that a reader can reach by links from the README, at its path in the repository. Markdown files
become pages. Any other file, or a folder, becomes a page that lists its content, so no link needs the repository.
"""

import json
import re
import shutil
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
SOURCES: Final = ROOT / "build" / "site" / "sources"

_LINK: Final = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+")
_SESSION: Final = re.compile(r"^```console\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_TEXT: Final = re.compile(r"^```text\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_ALIGNED_LINE: Final = re.compile(r"\S {2,}\S")
_EXCHANGE: Final = re.compile(r"^(?P<commands>(?:[$>] .*\n)+)(?P<output>(?:(?!\$ ).*\n)*)", re.MULTILINE)
_FENCE_OR_INDENT: Final = re.compile(r"(?P<fence>^```.*?^```$)|^ {2,3}(?=- )", re.MULTILINE | re.DOTALL)
_MAX_COLUMNS: Final = 140
_PICTURES: Final = (".png", ".svg")
_NOT_SEARCHED: Final = "---\nsearch: {exclude: true}\n---\n"
_INDEXES: Final = (ROOT / "CHANGELOG.md", ROOT / "benchmarks" / "README.md", ROOT / "docs" / "README.md")
"""These pages mention every topic, so the search would rank them above the pages that explain it."""


def collect() -> None:
    """Write the pages, the pictures and the style sheet."""
    shutil.rmtree(SOURCES, ignore_errors=True)
    unread = [ROOT / "README.md", *ROOT.glob("docs/*.md"), ROOT / "benchmarks" / "README.md"]
    while unread:
        file = unread.pop()
        page = SOURCES / _page_name(file.relative_to(ROOT).as_posix())
        if page.exists():
            continue

        page.parent.mkdir(parents=True, exist_ok=True)
        if file.suffix == ".md":
            text = file.read_text("utf-8")
            front_matter = _NOT_SEARCHED if file in _INDEXES else ""
            page.write_text(front_matter + _for_the_site(text), "utf-8")
            linked = [(file.parent / link).resolve() for link in _LINK.findall(text)]
            unread += [target for target in linked if target.exists()]  # Zensical reports the others
        elif file.suffix in _PICTURES:
            shutil.copy(file, page)
        else:
            page.write_text(f"{_NOT_SEARCHED}# {file.relative_to(ROOT)}\n\n{_listing(file)}", "utf-8")

    for picture in ROOT.glob("docs/*.png"):  # pages name these in HTML
        shutil.copy(picture, SOURCES / "docs")

    # A fenced block can have classes, but no style.
    widths = "".join(f".columns-{count} {{ --columns: {count}; }}\n" for count in range(_MAX_COLUMNS + 1))
    (SOURCES / "site.css").write_text((ROOT / ".ci" / "site.css").read_text("utf-8") + widths, "utf-8")


def _for_the_site(markdown: str) -> str:
    """Return a page with the site's links and sessions, and with nested lists indented as Zensical needs them."""
    markdown = _LINK.sub(lambda link: _page_name(link[0]), markdown)
    markdown = _FENCE_OR_INDENT.sub(lambda match: match["fence"] or "    ", markdown)
    markdown = _TEXT.sub(lambda block: _text_block(block[1]), markdown)
    return _SESSION.sub(_split_session, markdown)


def _page_name(link: str) -> str:
    """Return the name that a linked file has in the site: `publish.go` becomes `publish.go.md`."""
    return link if link.endswith((".md", *_PICTURES)) else f"{link.removesuffix('/')}.md"


def _split_session(session: re.Match[str]) -> str:
    """Return a terminal session as blocks of commands and of output, so that a copied command has no prompts."""
    parts = []
    for exchange in _EXCHANGE.finditer(session[1]):
        commands = re.sub(r"^[$>] ", "", exchange["commands"], flags=re.MULTILINE)
        parts.append(_fenced(commands, language="sh"))
        if exchange["output"].strip() not in {"", "..."}:
            parts.append(_text_block(exchange["output"], ".output .no-copy"))
    return "".join(parts)


def _text_block(text: str, classes: str = "") -> str:
    """Return a block of plain text. A table or a diagram must not wrap, so it tells the style sheet its width."""
    if _ALIGNED_LINE.search(text):
        columns = max(map(len, text.splitlines()))
        classes += f" .aligned .columns-{min(columns, _MAX_COLUMNS)}"
    return _fenced(text, language=f"{{.text {classes}}}")


def _listing(path: Path) -> str:
    """Return Markdown that shows a file, the cells of a notebook, or the files of a folder."""
    if path.is_dir():
        return "".join(f"## {file.name}\n\n{_listing(file)}" for file in sorted(path.iterdir()) if file.is_file())

    text = path.read_text("utf-8")
    if path.suffix != ".ipynb":
        return _fenced(text, language=path.suffix.removeprefix("."))

    parts = []
    for cell in json.loads(text)["cells"]:
        source = "".join(cell["source"])
        parts.append(_fenced(source, language="python") if cell["cell_type"] == "code" else f"{source}\n\n")
    return "".join(parts)


def _fenced(code: str, language: str) -> str:
    return f"````{language}\n{code.rstrip()}\n````\n\n"


if __name__ == "__main__":
    collect()
