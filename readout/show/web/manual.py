"""The manual as web pages, so that the runbook link of an alert opens on a phone."""

import re
from functools import cache
from itertools import pairwise
from pathlib import Path

from markdown_it import MarkdownIt
from markupsafe import Markup

from readout.show.web.site import render


@cache
def manual_pages() -> dict[str, Path]:
    """Return the Markdown file of each page, by name."""
    directory = Path(__file__).parents[3] / "docs"
    return {file.stem: file for file in directory.glob("*.md")}


@cache
def manual_page(name: str) -> str:
    """Return one of `manual_pages`, with the anchors that GitHub gives to headings."""
    text = manual_pages()[name].read_text("utf-8")
    text = re.sub(r"\[([^\]]+)\]\(\.\./[^)]*\)", r"\1", text)  # source files are not served
    markdown = MarkdownIt().enable("table").disable("image")
    tokens = markdown.parse(text)
    for heading, title in pairwise(tokens):
        if heading.type == "heading_open":
            heading.attrSet("id", re.sub(r"[^\w -]", "", title.content.lower()).replace(" ", "-"))
    body = Markup(markdown.renderer.render(tokens, markdown.options, {}))  # noqa: S704 - our own files
    return render("manual.html", "../", title=text.partition("\n")[0].lstrip("# "), body=body)
