"""Finds the variation that a label, a column title or a file name stands for. Pure."""

import re
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import PurePath

from contracts.errors import UnreadableTable
from contracts.flags import Contract
from unit_metrics.files.text import cite


@dataclass(frozen=True)
class VariationLabels:
    """The names under which results may refer to the variations of a flag."""

    contract: Contract
    stated: Collection[tuple[str, str]] = ()
    """Pairs of a variation and its label, from `--label`."""

    def matching(self, label: str) -> list[str]:
        """Return the variations that match a label. Tries --label first, then variation names, then their routes."""
        contract = self.contract
        if stated := [name for name, text in self.stated if text.lower() == label.lower()]:
            return stated
        if named := [name for name in contract.variations if name.lower() == label.lower()]:
            return named
        tested = {name: contract.variations[name] for name in (contract.control, *contract.candidates) if name}
        matches = []
        for name, route in tested.items():
            is_model = route.model_route and route.accepts_model(label)
            if is_model or label in {route.prompt_version, route.retrieval_profile}:
                matches.append(name)
        return matches

    def of_row(self, file: str, label: str | None) -> str | None:
        """Return the variation of a row in a file with several labels; None if the label matches no variation."""
        matching = self.matching(label or "")
        if label is None or len(matching) > 1:
            fix = "name another column with --variation, or add --label VARIATION=LABEL"
            raise UnreadableTable(f"{file}: {cite(label or '')} does not identify a variation; {fix}")
        return matching[0] if matching else None

    def of_file(self, file: str, label: str | None, stated: str | None) -> str | None:
        """Return the variation of a file with at most one label; None if the label matches no variation.

        `stated` comes from `VARIATION=FILE`, and is used first. Then the label decides, and then the file's name.
        Raises UnreadableTable if the first two contradict each other, or if nothing names a variation.
        """
        matching = self.matching(label or "")
        if stated and matching and stated not in matching:
            problem = f"{file} is given as {stated}, but has the results of {cite(label)}, which is {matching[0]}"
            raise UnreadableTable(f"{problem}; swap the files, or add --label {stated}=LABEL")
        if stated:
            return stated

        for names in (matching, self.in_file_name(file)):
            if len(names) == 1:
                return names[0]
        if label and not matching:
            return None
        fix = f"write it as {self.contract.control}={file}, or name a column with --variation"
        raise UnreadableTable(f"{file} does not say which variation it has; {fix}")

    def in_file_name(self, file: str) -> list[str]:
        """Return the variations whose name is a word in the file's name, or else those that its stem is a label of."""
        path = PurePath(file)
        named = [
            name
            for name in self.contract.variations
            # The name must have no letter or digit next to it. An underscore separates words.
            if re.search(rf"(?i)(?<![^\W_]){re.escape(name)}(?![^\W_])", path.name)
        ]
        return named or self.matching(path.stem)

    def in_title(self, title: str, score: str) -> str | None:
        """Return the label in a column title such as `control_cost`, `cost (gpt-4.1)` or `control`, given the score.

        Returns None unless the label matches exactly one variation.
        """
        name = re.escape(score)
        label = re.sub(rf"(?i)^{name}[\W_]+|[\W_]+{name}$", "", title).strip("[]()")
        return label if len(self.matching(label)) == 1 else None
