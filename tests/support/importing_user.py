"""Someone who imports files from a folder."""

import csv
import random
from contextlib import closing
from datetime import UTC, datetime, timedelta

from operations.importing.choices import ImportChoices, MetricChoice
from operations.importing.job import ImportDialogue, ImportJob, ImportRequest
from operations.importing.plan import plan_new_flag
from pipeline.flag_files.directory import load_contracts
from readout.decide.readout import readout
from readout.observe.lake import observe
from runtime.settings import Settings
from unit_metrics.files.listing import find_files
from unit_metrics.files.sheets import read_sheets, scratch_database
from unit_metrics.views import connect

ARMS = ("control", "candidate")


def at(minutes):
    return f"{datetime(2026, 6, 8, tzinfo=UTC) + timedelta(minutes=minutes):%Y-%m-%dT%H:%M:%SZ}"


def tickets(count=400, **columns):
    """Return rows of alternating variations. A column is a function of the row's number and a random one."""
    chance = random.Random(7)  # noqa: S311 - test data
    usual = {
        "ticket": lambda n, _: f"t{n}",
        "time": lambda n, _: at(n * 5),
        "variation": lambda n, _: ARMS[n % 2],
        "solved": lambda _, x: int(x < 0.6),
    }
    makers = {name: make for name, make in (usual | columns).items() if make}
    return [{name: make(number, chance.random()) for name, make in makers.items()} for number in range(count)]


def choices(metrics=(), **options):
    return ImportChoices(metrics=tuple(map(MetricChoice.parse, metrics)), **options)


class User:
    """Someone with files in a folder."""

    def __init__(self, folder):
        self.folder = folder
        self.notes = []
        self.ask = ImportDialogue().ask
        self.settings = Settings(lake=str(folder / "lake"), flags=folder / "flags", bootstrap_servers="127.0.0.1:1")

    def save(self, name, *lines):
        """Save lines of text, or rows as CSV; without any, keep the file."""
        if lines and isinstance(lines[0], dict):
            with (self.folder / name).open("w", newline="") as file:
                writer = csv.DictWriter(file, [*lines[0]])
                writer.writeheader()
                writer.writerows(lines)
        elif lines:
            (self.folder / name).write_text("\n".join(lines))
        return str(self.folder / name)

    def imports(self, name, *lines, local=True, flag=None, replaces=False, matching=None, **options):
        request = ImportRequest([self.save(name, *lines)], local, flag, choices(**options), replaces, matching)
        return ImportJob(self.settings, request, ImportDialogue(self.notes.append, self.ask)).run()

    def plan(self, rows, **options):
        """Return what an import into a new flag would ask and assume; it is quicker than the import."""
        with scratch_database() as connection:
            sheets = read_sheets(connection, find_files(self.save("x.csv", *rows)), (), keep_others=True)
            return plan_new_flag(sheets, "x", self.folder / "x.yaml", choices(**options))

    def contract(self, flag):
        return load_contracts(self.settings.flags).flags[flag]

    def readout(self, flag):
        return readout(observe(self.settings.lake, flag, datetime.now(UTC)))

    def query(self, sql):
        with closing(connect(self.settings.lake)) as lake:
            return sorted(lake.sql(sql).fetchall())
