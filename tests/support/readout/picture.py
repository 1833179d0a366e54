"""Takes the pictures of pages that the README and the manual show, each in a light and a dark version.

After `make demo venv`, `python -m tests.support.readout.picture` writes docs/readout-*.png.

For docs/rollback-*.png, follow the tutorial up to the verified rollback, save the flag's page with curl, and pass that
file as the argument.
"""

import re
import shutil
import sys
from datetime import UTC, datetime
from io import BytesIO
from pathlib import Path
from typing import Final

from PIL import Image
from playwright.sync_api import sync_playwright

from readout.decide.readout import readout
from readout.observe.lake import observe
from readout.show.web.page import page
from tests.support.pages import ROOT

_FLAG: Final = "support_answer_model_route"
_WIDTH: Final = 960
_COLORS: Final = 128  # enough for text, and a third of the size


def _main() -> None:
    if len(sys.argv) > 1:
        live = Path(sys.argv[1]).read_text(encoding="utf-8")
        without_refresh = re.sub(r"<script\b.*?</script>", "", live, flags=re.DOTALL)
        _take_pictures("rollback", without_refresh, down_to="The whole comparison")
    else:
        text = page(readout(observe(ROOT / "build" / "demo" / "lake", _FLAG, datetime.now(UTC))))
        _take_pictures("readout", text, down_to="Right now")


def _take_pictures(name: str, text: str, down_to: str) -> None:
    """Save the part of a page that lies above the title `down_to`."""
    with sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        for scheme in ("light", "dark"):
            shown = chromium.new_page(
                color_scheme=scheme,
                viewport={"width": _WIDTH, "height": 0},
                device_scale_factor=1.5,
            )
            shown.set_content(text)
            bottom = shown.get_by_text(down_to, exact=True).first.bounding_box()["y"]
            shown.set_viewport_size({"width": _WIDTH, "height": round(bottom)})
            picture = (
                Image.open(BytesIO(shown.screenshot())).convert("RGB").quantize(_COLORS, Image.Quantize.MAXCOVERAGE)
            )
            picture.save(ROOT / "docs" / f"{name}-{scheme}.png", optimize=True)
        chromium.close()


if __name__ == "__main__":
    _main()
