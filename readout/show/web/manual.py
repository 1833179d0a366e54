"""The manual as web pages, so that the runbook link of an alert opens on a phone."""

import base64
import re
from functools import cache, partial
from itertools import pairwise
from pathlib import Path
from typing import Final

from markdown_it import MarkdownIt
from markupsafe import Markup

from readout.show.web.site import render

_ROOT: Final = Path(__file__).resolve().parents[3]
_FURTHER_PAGES: Final = {
    "overview": "README.md",
    "changelog": "CHANGELOG.md",
    "error-rates": "benchmarks/error-rates.md",
    "speed": "benchmarks/speed.md",
    "client": "client/README.md",
    "client-ts": "client-ts/README.md",
}
_LINK: Final = re.compile(r"(?<!!)\[([^\]]+)\]\((?!\w+:)([^)#]+)([^)]*)\)")
_PICTURE: Final = re.compile(r'\b(src|srcset)="(?:docs/)?([\w-]+\.(svg|png))"')
_MEDIA_TYPES: Final = {"svg": "image/svg+xml", "png": "image/png"}


@cache
def manual_pages() -> dict[str, Path]:
    """Return the Markdown file of each page, by name."""
    further_pages = {name: _ROOT / path for name, path in _FURTHER_PAGES.items()}
    return further_pages | {file.stem: file for file in _ROOT.glob("docs/*.md")}


@cache
def manual_page(name: str) -> str:
    """Return one of `manual_pages`, with the anchors that GitHub gives to headings."""
    file = manual_pages()[name]
    text = _LINK.sub(partial(_served_link, file.parent), file.read_text("utf-8"))
    markdown = MarkdownIt().enable("table")
    tokens = markdown.parse(text)
    for heading, title in pairwise(tokens):
        if heading.type == "heading_open":
            heading.attrSet("id", re.sub(r"[^\w -]", "", title.content.lower()).replace(" ", "-"))
    html = markdown.renderer.render(tokens, markdown.options, {})
    body = Markup(_PICTURE.sub(_embed_picture, html))  # noqa: S704 - our own files
    return render("manual.html", "../", title=text.partition("\n")[0].lstrip("# "), body=body)


def _served_link(folder: Path, link: re.Match[str]) -> str:
    """Return a link to the page's name on this server, or only the label for a source file, which is not served."""
    label, path, anchor = link.groups()
    names = {file: name for name, file in manual_pages().items()}
    name = names.get((folder / path).resolve())
    return f"[{label}]({name}.md{anchor})" if name else label


def _embed_picture(reference: re.Match[str]) -> str:
    """Return the attribute with the picture as a data URL, because the server's pages may load no other images."""
    attribute, name, suffix = reference.groups()
    content = base64.b64encode((_ROOT / "docs" / name).read_bytes()).decode()
    return f'{attribute}="data:{_MEDIA_TYPES[suffix]};base64,{content}"'
