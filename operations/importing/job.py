"""Runs an import. All files are read before anything is written, so a refused import leaves nothing behind."""

import shlex
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

import duckdb
import msgspec
import pyarrow as pa

from contracts.durations import Instant
from contracts.errors import SettingsError, UnreadableTable
from contracts.flag_files.generated import is_unedited
from contracts.flags import Contract, ContractBook
from contracts.text.formatting import count_of
from contracts.text.one_line import shorten
from contracts.times import MAX_TIME
from contracts.wire.columns import Kind
from contracts.wire.limits import MAX_MESSAGE_LENGTH
from operations.importing import replacing
from operations.importing.choices import ImportAnswer, ImportChoices, ImportQuestion, choices_per_answer
from operations.importing.destinations import KafkaDestination, LocalLake
from operations.importing.earlier_imports import EarlierImports, choices_of, distinct_files, file_digests
from operations.importing.flag_choice import FlagChooser
from operations.importing.inputs import ImportInputs
from operations.importing.matching_rows import MatchingRows, UnexplainedRows, first_match_between_files
from operations.importing.plan import ImportPlan, plan_for_flag, plan_new_flag
from operations.importing.spool import EventSpool, ImportOverlap, SkippedRow, SpooledEvent
from operations.importing.starter import ask_about_new_events, generate_starter, has_guesses, save_starter
from pipeline.flag_files.directory import load_contracts
from runtime.clock import Clock
from runtime.settings import Settings
from sinks.committing.contract_store import ContractStore
from sinks.imports import ImportFindings, ImportRecord, RowMeaning, read_imports, write_import
from sinks.storage import open_storage
from sinks.storage.paths import exists
from unit_metrics.files.delimited import BadRow
from unit_metrics.files.sheets import scratch_database

_SCRATCH_MEMORY_LIMIT: Final = "300MB"
_MAX_NAMED_ROWS: Final = 20

Progress = Callable[[int, int], None]


@dataclass(frozen=True, slots=True)
class ImportRequest:
    """The options of the command."""

    paths: Sequence[str]
    local: bool = False
    flag_key: str | None = None
    choices: ImportChoices = field(default_factory=ImportChoices)
    replaces: bool = False
    """Whether this import replaces all earlier imports of its flag."""
    matching_rows: RowMeaning | None = None
    """What the rows are that have the unit and time of earlier rows, and other values."""

    def command(self) -> str:
        """Return the command line that makes this request."""
        local_option = ["--local"] if self.local else []
        flag_option = ["--flag", self.flag_key] if self.flag_key else []
        words = ["evidence", "import", *local_option, *self.paths, *flag_option]
        meaning = ["--matching-rows", self.matching_rows] if self.matching_rows else []
        return shlex.join([*words, *self.choices.arguments(), *meaning])


@dataclass(frozen=True, slots=True)
class ImportDialogue:
    """The callbacks through which an import shows notes and progress, and asks questions."""

    note: Callable[[str], None] = lambda _: None
    """Shows a note about how the data is read."""
    ask: Callable[[ImportQuestion], ImportAnswer | None] = lambda _: None
    """Returns None to leave this question and all further questions open."""
    progress: Callable[[], AbstractContextManager[Progress]] = lambda: nullcontext(lambda _done, _all: None)


@dataclass(slots=True)
class ImportResult:
    """What an import did."""

    flags: list[str] = field(default_factory=list)
    events: int = 0
    known_events: int = 0
    """The number of events that were skipped because the local lake already has them."""
    bad_rows: list[BadRow] = field(default_factory=list)
    bad_cells: list[BadRow] = field(default_factory=list)
    """Bad values in rows that were otherwise imported."""
    findings: ImportFindings = field(default_factory=ImportFindings)
    replaced: list[str] = field(default_factory=list)
    """The files of the earlier imports that this import has replaced."""


class ImportJob:
    """One run of the command."""

    def __init__(
        self, settings: Settings, request: ImportRequest, dialogue: ImportDialogue, *, is_rebuild: bool = False
    ) -> None:
        """Find the files, and open the destination. Raises an error now if the options or the destination are unusable.

        If the job is part of rebuilding a lake, it also rewrites the generated flag files.
        """
        self._settings = settings
        self._request = request
        self._dialogue = dialogue
        self._is_rebuild = is_rebuild
        if request.replaces and not request.local:
            raise SettingsError("--replace needs --local: events in Kafka cannot be taken back; name a new --flag")
        if request.choices.single_look and not request.local:
            raise SettingsError("--single-look needs --local: a test in Kafka may still get new units; add --local")
        if request.local:
            replacing.finish_replacement(settings.lake)

        self._files = distinct_files(request.paths)
        self._lake = LocalLake(settings) if request.local else None
        self._destination = self._lake or KafkaDestination(settings)
        records = read_imports(self._lake.storage) if self._lake else []
        self._earlier = EarlierImports(settings.lake, records, file_digests(self._files))
        self._book = load_contracts(settings.flags, may_be_empty=True) if exists(settings.flags) else ContractBook()
        self._skipped: dict[tuple[str, int], tuple[SkippedRow, str | None]] = {}
        self._result = ImportResult()

    def run(self) -> ImportResult:
        """Read the files, settle the open questions, and write the events.

        If the import replaces earlier imports, the local lake is rebuilt instead.
        """
        self._inherit_options()
        self._inherit_answer()
        with scratch_database() as connection:
            connection.execute(f"SET memory_limit = '{_SCRATCH_MEMORY_LIMIT}'; SET threads = 2")
            spool = EventSpool(connection)
            inputs = ImportInputs(connection, spool, self._book, self._skip, self._dialogue.note)
            inputs.read(self._files, self._request.choices, [*self._earlier.files.values()])
            flag_choice = FlagChooser(self._book, self._settings.flags, self._lake, self._earlier.same_content)
            plan = self._resolve_questions(inputs, flag_choice)

            flags = self._result.flags
            # Earlier imports are outdated by other options, by --replace, or by corrected rows. Only the last case
            # needs the events to be compared.
            outdated = self._earlier.with_other_options(flags, self._request.choices)
            if self._request.replaces:
                outdated = self._earlier.of_flags(flags)
            if not outdated:
                self._fill_spool(plan, spool)
                record = self._import_record(spool.span())
                matches = self._match_rows(plan, spool)
                rows = matches.find() if matches else []  # before the spool loses the rows that the lake has
                overlap = self._lake.drop_known(spool) if self._lake else ImportOverlap()
                outdated = self._earlier.restated_by(record, overlap, may_differ=bool(self._request.matching_rows))
            if not outdated:
                if matches and rows:
                    self._settle_matches(matches, rows)
                elif self._request.matching_rows == "corrections":
                    self._dialogue.note("No row is corrected. A row with its first values undoes no correction.")
                self._result.known_events = overlap.known
                self._write(plan, spool, record, connection)
                return self._result
        return self._rebuild(outdated)

    # What the data means

    def _inherit_options(self) -> None:
        """If the user gave no options, use the options of the last import of these files."""
        requested = self._request.choices
        # --single-look does not change how the data is read, so it is added to the inherited options.
        has_options = replace(requested, single_look=False) != ImportChoices()
        record = self._earlier.latest_of_same_files(self._request.flag_key)
        if record is None or has_options or self._request.replaces or self._is_rebuild:
            return

        choices = choices_of(record)
        if options := shlex.join(choices.arguments()):
            self._dialogue.note(f"Using the options of the previous import: {options}")
        choices = replace(choices, single_look=choices.single_look or requested.single_look)
        self._request = replace(self._request, flag_key=_request_of(record).flag_key, choices=choices)

    def _inherit_answer(self) -> None:
        """Take matching rows for what the user has called them before, if the files are unchanged."""
        record = self._earlier.latest_of_same_files(self._request.flag_key)
        if record and record in self._earlier.same_content and self._request.matching_rows is None:
            self._request = replace(self._request, matching_rows=record.matching_rows)

    def _resolve_questions(self, inputs: ImportInputs, flag_choice: FlagChooser) -> ImportPlan:
        """Ask questions until the user stops answering. Raises an error if an open question blocks the import."""
        plan = self._plan(inputs, flag_choice)
        # Each answer may change the remaining questions, so ask only the first, and plan again.
        while plan.questions and plan.questions[0].answers and (answer := self._dialogue.ask(plan.questions[0])):
            self._request = replace(self._request, choices=self._request.choices.with_answer(answer))
            plan = self._plan(inputs, flag_choice)

        self._report_open_questions(plan.questions)
        return plan

    def _report_open_questions(self, questions: Sequence[ImportQuestion]) -> None:
        """Put the questions into the result, with commands that answer the first one.

        Raises an error if the table is unfit, or if the events would go to Kafka, where they cannot be taken back.
        """
        texts = [*map(str, questions)]
        if len(texts) > 1:
            texts[-1] += " Each command below gives one answer to the first question; add your answers to the others."
        answered_choices = choices_per_answer(self._request.choices, questions)
        commands = [replace(self._request, choices=choices).command() for choices in answered_choices]

        severities = [question.severity for question in questions]
        open_texts = [text for text, severity in zip(texts, severities, strict=True) if severity != "unused"]
        unused_texts = [text for text, severity in zip(texts, severities, strict=True) if severity == "unused"]
        self._result.findings = ImportFindings(open_texts, unused_texts, commands, self._request.choices.single_look)

        is_unfit = "unfit" in severities
        if is_unfit or (questions and not self._request.local):
            lines = [*texts[1:], *(f"Possible command: {command}" for command in commands)]
            if lines:
                self._dialogue.note("\n".join(lines))
            if is_unfit:
                raise UnreadableTable(f"{self._files[0].name} is not one test of independent units. {questions[0]}")
            raise SettingsError(f"nothing is published while a question is open. {questions[0]}")

    def _plan(self, inputs: ImportInputs, flag_choice: FlagChooser) -> ImportPlan:
        """Plan the import with the current options: flag files to generate, tables to read, and open questions.

        Also sets the flags of the result.
        """
        choices = self._request.choices
        plan = ImportPlan()
        self._result.flags = []
        for flag_key, profile in inputs.profiles.items():
            if self._needs_starter(flag_key) and len(profile.variations) > 1:  # a misspelt key gets no file
                plan.starters.append(generate_starter(flag_key, profile, choices, flag_choice.file_of(flag_key)))
                plan.questions += plan.starters[-1].questions
            elif flag_key not in self._book.flags:
                continue
            elif self._has_guessed_metrics(flag_key):
                plan.questions += ask_about_new_events(self._book.flags[flag_key], profile)
            self._result.flags.append(flag_key)
        if not inputs.sheets:
            return plan

        started = {starter.contract.flag_key: starter.contract for starter in plan.starters}
        flag_key = self._request.flag_key or flag_choice.for_tables(inputs.sheets, choices, [*started.values()])
        if flag_key in started or not self._needs_starter(flag_key):
            table_plan = plan_for_flag(inputs.sheets, {**self._book.flags, **started}[flag_key], choices)
        else:
            table_plan = plan_new_flag(inputs.sheets, flag_key, flag_choice.file_of(flag_key), choices)
        self._result.flags = [*dict.fromkeys([*self._result.flags, flag_key])]
        return ImportPlan(table_plan.tables, plan.starters + table_plan.starters, table_plan.questions + plan.questions)

    def _has_guessed_metrics(self, flag_key: str) -> bool:
        """Return whether an earlier import of this lake has chosen a flag's metrics, without a person's word."""
        earlier = [*map(choices_of, self._earlier.of_flags([flag_key]))]
        has_options = any(choices.metrics or choices.ignored for choices in earlier)
        return bool(earlier) and not has_options and is_unedited(self._book.flags[flag_key])

    def _needs_starter(self, flag_key: str) -> bool:
        """Return whether a flag has no file, or a generated file that this import should write again."""
        contract = self._book.flags.get(flag_key)
        if contract is None:
            return True
        if not is_unedited(contract):  # the user wrote or edited it
            return False
        goes_to_kafka = not self._request.local
        if goes_to_kafka:  # workers may already use the file, so it changes only to settle its open questions
            return has_guesses(contract)

        # The file was generated from the flag's first import. Other data is added under that file, and leaves it alone.
        earlier = self._earlier.of_flags([flag_key])
        if earlier and not self._request.replaces:
            first_import = earlier[0]
            return first_import in self._earlier.same_content
        has_options = self._request.choices != ImportChoices()
        return self._is_rebuild or self._request.replaces or has_guesses(contract) or has_options

    # Rows that may be corrections

    def _match_rows(self, plan: ImportPlan, spool: EventSpool) -> MatchingRows | None:
        """Compare the spool with the earlier events; None if the user has said that all rows count."""
        if self._request.matching_rows == "further":
            return None
        starters = {starter.contract.flag_key: starter.contract for starter in plan.starters}
        book = ContractBook({**self._book.flags, **starters}.values())
        return MatchingRows(spool, self._destination.published(book, *spool.span()))

    def _settle_matches(self, matches: MatchingRows, rows: Sequence[BadRow]) -> None:
        """Make corrections of these rows if the user has said so. Otherwise name them, and raise an error."""
        if self._request.matching_rows is None:
            lines = [*map(str, rows[:_MAX_NAMED_ROWS])]
            if len(rows) > _MAX_NAMED_ROWS:
                lines.append(f"… and {len(rows) - _MAX_NAMED_ROWS:,} more")
            self._dialogue.note("\n".join(lines))
            others = f", like {count_of(len(rows) - 1, 'more row')}" if len(rows) > 1 else ""
            raise UnexplainedRows(
                f"{rows[0].file}:{rows[0].line}: this row was published with other values{others}. Nothing was "
                "imported; add --matching-rows corrections to replace the earlier values, or --matching-rows further "
                "to count both"
            )
        if row := matches.first_uncorrectable():
            fix = "leave the row out, or import all data with a new --flag"
            raise SettingsError(
                f"{row.file}:{row.line} cannot correct an earlier row, as {row.reason}. Nothing was imported; {fix}"
            )
        matches.correct(version=Clock().now())
        self._dialogue.note(f"Correcting the values of {count_of(len(rows), 'earlier row')}.")

    # Writing

    def _rebuild(self, outdated: Sequence[ImportRecord]) -> ImportResult:
        """Import all files of the lake again, with this import in place of the outdated imports."""
        if obstacle := self._earlier.rebuild_obstacle(outdated):
            raise SettingsError(
                f"the earlier import cannot be replaced, as {obstacle}; set EVIDENCE_LAKE and EVIDENCE_FLAGS to new "
                "folders, or name a new flag with --flag"
            )
        request = replace(self._request, flag_key=self._request.flag_key or self._result.flags[-1], replaces=False)
        starters = [contract for contract in self._book if is_unedited(contract)]
        try:
            with replacing.rebuilding(self._settings.lake) as lake:
                settings = self._settings.model_copy(update={"lake": lake})
                for record in self._earlier.records:
                    if record is outdated[0]:  # this import takes its place in the order of imports
                        without_questions = replace(self._dialogue, ask=ImportDialogue().ask)
                        result = ImportJob(settings, request, without_questions, is_rebuild=True).run()
                    elif record not in outdated:
                        self._repeat(record, settings)
        except BaseException:
            # The old lake stays, so restore the generated flag files that the rebuild has rewritten.
            for contract in starters:
                Path(contract.file).write_text(contract.text, encoding="utf-8")
            raise
        result.replaced = sorted({name for record in outdated for name in record.files})
        return result

    def _repeat(self, record: ImportRecord, settings: Settings) -> None:
        """Import earlier files into the rebuilt lake. They may still have a row that this import has changed."""
        request = _request_of(record)
        if request.matching_rows is None and self._request.matching_rows == "further":
            request = replace(request, matching_rows="further")
        try:
            ImportJob(settings, request, ImportDialogue(), is_rebuild=True).run()
        except UnexplainedRows:
            raise SettingsError(
                f"the lake also has {next(iter(record.files))}, whose rows share a unit and time with other rows, but "
                "not their values. Nothing was imported; correct that file too and import all files with --replace, "
                "or add --matching-rows further to count both"
            ) from None

    def _fill_spool(self, plan: ImportPlan, spool: EventSpool) -> None:
        """Add the tables' events and the placeholders of skipped rows to the spool.

        Raises an error if there is nothing to import, no flag, or two files that contradict each other.
        """
        for table in plan.tables:
            table.spool(spool, lambda row: self._skip(row, self._result.flags[-1]), self._result.bad_cells.append)
        if self._request.choices.before:
            others = [
                record
                for record in self._earlier.of_flags(self._result.flags)
                if record not in self._earlier.same_content
            ]
            spool.date_histories(min((record.span[0] for record in others), default=MAX_TIME))
        if not spool.count():
            reasons = [str(skipped.row) for skipped, _ in self._skipped.values()]
            hint = f"; {reasons[0]}" if reasons else ""
            raise UnreadableTable(f"{self._files[0].name} has no rows to import{hint}")
        if not self._book and not plan.starters:
            raise SettingsError(
                "the events have no exposures for two variations of a flag; add its exposures, or a flag file"
            )
        if len(self._files) > 1 and (files := spool.files_that_restate()):
            raise UnreadableTable(f"{files[0]} and {files[1]} have the same rows with other values; import only one")
        if len(self._files) > 1 and not self._request.matching_rows and (row := first_match_between_files(spool)):
            self._dialogue.note(
                f"{row} Both count; to correct rows, import the earlier file first, and then the later file alone."
            )

        spool.add(self._placeholders())

    def _placeholders(self) -> Iterator[SpooledEvent]:
        """Yield an invalid placeholder record for each skipped row, so that the readout counts the row as missing.

        A row that names no flag gets a placeholder for every flag of the import.
        """
        for row, flag in self._skipped.values():
            flags = [flag] if flag else self._result.flags
            yield from map(row.placeholder, flags)

    def _import_record(self, span: tuple[Instant, Instant]) -> ImportRecord:
        return ImportRecord(
            flags=self._result.flags,
            files=self._earlier.files,
            options=msgspec.to_builtins(self._request.choices),
            span=span,
            began_lake=self._lake is not None and self._lake.is_empty,
            findings=self._result.findings,
            matching_rows=self._request.matching_rows,
        )

    def _write(
        self, plan: ImportPlan, spool: EventSpool, record: ImportRecord, scratch: duckdb.DuckDBPyConnection
    ) -> None:
        """Save the generated flag files, record the import, write its events, and complete the result."""
        for table in plan.tables:
            self._dialogue.note("\n".join(table.describe()))
        contracts = self._save_starters(plan)
        if self._lake:
            # Record the import before its events, so that no readout sees the events without the import's open
            # questions.
            write_import(self._lake.storage, record)

        total = spool.count(condition="true")  # with the placeholders
        refused: list[BadRow] = []
        with self._dialogue.progress() as progress:

            def batches() -> Iterator[tuple[Kind, pa.RecordBatch]]:
                done = 0
                # In Kafka, a placeholder that follows all events of an old test would seem unrelated to that test.
                for kind, rows in spool.batches(undated_first=not self._lake):
                    yield kind, rows
                    done += len(rows)
                    progress(done, total)
                scratch.close()  # frees memory for the join

            self._destination.write(batches(), ContractBook(contracts), refused.append)

        self._result.events = total - len(refused)
        self._report_bad_rows(refused)

    def _save_starters(self, plan: ImportPlan) -> list[Contract]:
        """Save the generated flag files that are new or have changed, and return the contracts of all flags."""
        contracts = {**self._book.flags}
        for starter in plan.starters:
            flag_key = starter.contract.flag_key
            if flag_key not in contracts and not self._lake:
                self._check_unknown_to_workers(flag_key)
            if contracts.get(flag_key) != starter.contract or self._is_rebuild:
                self._dialogue.note(save_starter(starter))
            contracts[flag_key] = starter.contract

        # --control and --metric only shape a generated file. Tell the user if they had no effect.
        has_starter_options = self._request.choices.control or self._request.choices.metrics
        if has_starter_options and plan.tables and not plan.starters:
            file = plan.tables[0].contract.file
            self._dialogue.note(f"{file} defines the control and the metrics; edit it to change them")
        return list(contracts.values())

    def _report_bad_rows(self, refused: Sequence[BadRow]) -> None:
        """Put the refused and the skipped rows into the result, sorted, with one reason for each file and line."""
        skipped_rows = [skipped.row for skipped, _ in self._skipped.values()]
        bad_rows = {(row.file, row.line): row for row in (*refused, *skipped_rows)}
        self._result.bad_rows = sorted(
            row._replace(reason=shorten(row.reason, MAX_MESSAGE_LENGTH)) for row in bad_rows.values()
        )
        self._result.bad_cells.sort()

    def _check_unknown_to_workers(self, flag_key: str) -> None:
        """Raise SettingsError if workers already have a file for this flag, which a generated file would contradict."""
        if any(release.flag_key == flag_key for release in ContractStore(open_storage(self._settings.lake)).releases()):
            raise SettingsError(
                f"workers already have a file for the flag {flag_key}; set EVIDENCE_FLAGS to its folder"
            )

    def _skip(self, skipped: SkippedRow, flag_key: str | None) -> None:
        """Remember a row that gives no event. Only the first reason for each file and line is kept."""
        self._skipped.setdefault((skipped.row.file, skipped.row.line), (skipped, flag_key))


def _request_of(record: ImportRecord) -> ImportRequest:
    """Return the request that repeats an earlier import."""
    flag_key = record.flags[-1] if record.flags else None
    return ImportRequest(
        [*record.files], local=True, flag_key=flag_key, choices=choices_of(record), matching_rows=record.matching_rows
    )
