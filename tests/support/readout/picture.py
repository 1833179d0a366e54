"""Takes the pictures of a readout that the README shows.

After `make demo`, `python -m tests.support.readout.picture` writes docs/readout-light.png and docs/readout-dark.png.
"""

import shutil
from datetime import UTC, datetime
from io import BytesIO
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
    text = page(readout(observe(ROOT / "build" / "demo" / "lake", _FLAG, datetime.now(UTC))))
    with sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        for scheme in ("light", "dark"):
            shown = chromium.new_page(
                color_scheme=scheme, viewport={"width": _WIDTH, "height": 0}, device_scale_factor=1.5
            )
            shown.set_content(text)
            bottom = shown.get_by_role("heading", name="Right now").bounding_box()["y"]
            shown.set_viewport_size({"width": _WIDTH, "height": round(bottom)})
            picture = (
                Image.open(BytesIO(shown.screenshot())).convert("RGB").quantize(_COLORS, Image.Quantize.MAXCOVERAGE)
            )
            picture.save(ROOT / "docs" / f"readout-{scheme}.png", optimize=True)
        chromium.close()


if __name__ == "__main__":
    _main()
