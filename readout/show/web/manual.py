"""The manual as web pages, so that the runbook link of an alert opens on a phone."""

import base64
import re
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Final

from markdown_it import MarkdownIt
from markupsafe import Markup

from readout.show.web.site import render

_DIRECTORY: Final = Path(__file__).parents[3] / "docs"
_PICTURE: Final = re.compile(r'\b(src|srcset)="([\w-]+\.(svg|png))"')
_MEDIA_TYPES: Final = {"svg": "image/svg+xml", "png": "image/png"}


@cache
def manual_pages() -> dict[str, Path]:
    """Return the Markdown file of each page, by name."""
    return {file.stem: file for file in _DIRECTORY.glob("*.md")}


@cache
def manual_page(name: str) -> str:
    """Return one of `manual_pages`, with the anchors that GitHub gives to headings."""
    text = manual_pages()[name].read_text("utf-8")
    text = re.sub(r"\[([^\]]+)\]\(\.\./[^)]*\)", r"\1", text)  # source files are not served
    markdown = MarkdownIt().enable("table")
    tokens = markdown.parse(text)
    for heading, title in pairwise(tokens):
        if heading.type == "heading_open":
            heading.attrSet("id", re.sub(r"[^\w -]", "", title.content.lower()).replace(" ", "-"))
    html = markdown.renderer.render(tokens, markdown.options, {})
    body = Markup(_PICTURE.sub(_embed_picture, html))  # noqa: S704 - our own files
    return render("manual.html", "../", title=text.partition("\n")[0].lstrip("# "), body=body)


def _embed_picture(reference: re.Match[str]) -> str:
    """Return the attribute with the picture as a data URL, because the server's pages may load no other images."""
    attribute, name, suffix = reference.groups()
    content = base64.b64encode((_DIRECTORY / name).read_bytes()).decode()
    return f'{attribute}="data:{_MEDIA_TYPES[suffix]};base64,{content}"'
