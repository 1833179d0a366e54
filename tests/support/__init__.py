"""The code that tests share: servers, test doubles, sample data and reference models. No test imports another test."""

from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
"""The root of the checkout."""
