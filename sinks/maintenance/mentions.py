"""Finds and replaces IDs where they are not the unit of a row: in attributes, keys, headers, event IDs and raw records.

A mention is an ID with no letter or digit directly before or after it: plain, percent-encoded or with JSON escapes.
Capitals do not matter. Short IDs, such as `42` or `pro`, would match unrelated values, so only whole values are
compared with them, exactly.
"""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.events import ANONYMOUS_UNIT_PREFIX
from sinks.formats.anonymous_units import is_anonymous
from sinks.formats.arrays import Booleans, as_array, map_entries

MIN_SEARCHED_ID_LENGTH: Final = 5
"""IDs with at least this many characters are also searched for inside longer texts."""

_WORD: Final = re.compile(r"[0-9A-Za-z\x80-\U0010ffff]+")
_WORDS_ONLY: Final = bytes(byte if _WORD.match(chr(byte)) else ord(" ") for byte in range(256))
_JSON_TOKEN: Final = re.compile(r'"(?:[^"\\]|\\.)*"|-?\d[\d.eE+-]*')
# Also matches numeric chat, phone and thread IDs.
_NUMBER: Final = re.compile(r"[+-]?0*(?P<digits>[1-9][0-9]*(\.[0-9]+)?)")
_BETWEEN_WORDS: Final = r"(?<![^\W_])(?<!\d\.){}(?![^\W_])"
_STANDING_ALONE: Final = r"(?<![\w.@+-]){}(?![\w@+-]|\.\w)"  # ann@example.com is not in jo.ann@example.com
_MAX_ID_WORDS: Final = 8  # `possible_ids` does not find an ID of more words inside a longer text
_MAX_IDS_FOR_BYTE_SEARCH: Final = 16  # up to here, searching the raw bytes is quicker than splitting them into words

_NOT_FROM_RECORDS: Final = frozenset({"kind", "topic", "reason", "stage", "contract_version", "flags", "state"})


class IdMention(NamedTuple):
    """An occurrence of a forgotten ID in a row of another unit."""

    identifier: str
    """In the capitals of this occurrence."""
    column: str
    name: str = ""
    """The name of the attribute, or the unit ID that contains the ID."""


class MentionEraser:
    """Finds a set of IDs in rows and texts, and replaces them with pseudonyms."""

    def __init__(
        self,
        ids: Collection[str],
        pseudonym: Callable[[str], str],
        metric_fields: Collection[str],
        lookalikes: Collection[str] = (),
        attributes: Collection[tuple[str, str]] = (),
    ) -> None:
        """Index the IDs. A number in one of the `metric_fields` is a measurement, even if it equals an ID.

        `lookalikes` are other users' IDs that differ only in capitals. They are no mentions. `attributes` has the
        names of the attributes whose values are IDs, each with its ID.
        """
        self._lookalikes = frozenset(lookalikes)
        self._ids = frozenset(ids)
        self._short_attributes = [(name, value) for name, value in attributes if len(value) < MIN_SEARCHED_ID_LENGTH]
        self._pseudonym = pseudonym
        self._metric_fields = {*metric_fields, "value"}
        long_ids = [identifier for identifier in ids if len(identifier) >= MIN_SEARCHED_ID_LENGTH]
        self._numbers = {float(long_id): long_id for long_id in long_ids if _is_long_number(long_id)}

        # Index each form of an ID (plain or percent-encoded) by its rarest word. A search then looks up the words of a
        # text, so its time does not grow with the number of IDs.
        # The search of bytes ignores only ASCII capitals, so other letters are indexed in each usual case.
        cases = {
            _ascii_lower(case)
            for long_id in long_ids
            for case in (long_id, long_id.lower(), long_id.upper(), long_id.title())
            if len(case) == len(long_id)  # ß is not ss
        }
        spellings: dict[str, Callable[[str], str]] = {quote(case, safe="").lower(): unquote for case in cases}
        spellings |= dict.fromkeys(cases, str)
        frequency = Counter(word for case in cases for word in _WORD.findall(case))
        self._by_word = defaultdict[str, dict[str, Callable[[str], str]]](dict)
        for spelling, decode in spellings.items():
            words = _WORD.findall(spelling)
            if words:
                rarest = min(words, key=lambda word: (frequency[word], word.isalpha(), -len(word)))
                self._by_word[rarest][spelling] = decode
        self._encoded = {spelling.encode().lower() for spelling in (*ids, *spellings, "\\")}
        self._word_set = pa.array([word.encode() for word in self._by_word], pa.binary())
        self._id_set = pa.array([identifier.encode() for identifier in ids], pa.binary())

    @staticmethod
    def searched_columns(schema: pa.Schema) -> list[str]:
        """Return the columns that can mention an ID."""
        with_texts = [field.name for field in schema if not pa.types.is_primitive(field.type)]
        return [name for name in with_texts if name not in _NOT_FROM_RECORDS]

    def candidates(self, rows: pa.Table) -> Booleans:
        """Return which rows may mention an ID. There can be false positives, but no false negatives."""
        may_mention = np.zeros(len(rows), np.bool_)
        for name in self.searched_columns(rows.schema):
            may_mention |= self._search_array(as_array(rows[name]))
        if self._numbers and "values" in rows.column_names:
            _, numbers, owners = map_entries(rows["values"])
            may_mention[owners[np.isin(numbers.to_numpy(), [*self._numbers])]] = True
        return may_mention

    def in_row(self, row: dict[str, Any]) -> set[IdMention]:
        """Return where the IDs occur in a row.

        If the row's unit ID contains one of the IDs, only that is reported, because other columns repeat the unit ID.
        """
        unit = row.get("unit_id") or ""
        if in_unit := self.in_text(unit):
            return {IdMention(identifier, "unit_id", unit) for identifier in in_unit}

        mentions = set()
        for name, value in row.get("attributes") or ():
            identifiers = self.in_text(name) | self.in_text(value) | (self._ids & {value})
            mentions |= {IdMention(identifier, "attributes", name) for identifier in identifiers}
        for name, number in row.get("values") or ():
            if self._is_id(name, number):
                mentions.add(IdMention(self._numbers[number], "values"))
        mentions |= {IdMention(identifier, "key") for identifier in self._ids.intersection(texts_in(row.get("key")))}
        for column in row.keys() - _NOT_FROM_RECORDS - {"attributes"}:
            for text in texts_in(row[column]):
                mentions |= {IdMention(identifier, column) for identifier in self.in_text(text)}
        return mentions

    def in_text(self, text: str) -> set[str]:
        """Return the IDs that a text mentions."""
        if "\\" in text:
            text += " " + _JSON_TOKEN.sub(lambda token: _unescape(token[0]), text)
        mentioned = {
            decode(match[0])
            for spelling, decode in self._spellings(text).items()
            for match in _in_any_case(spelling, _BETWEEN_WORDS).finditer(text)
        }
        return mentioned - self._lookalikes

    def erase_row(self, row: dict[str, Any]) -> dict[str, Any]:
        """Return the row with pseudonyms in place of the IDs, in the columns that the join does not depend on."""
        unit = row.get("unit_id") or ""
        if self.in_text(unit) and not is_without_user(row):
            return row
        erasers: dict[str, Callable[[Any], object]] = {
            "attributes": lambda pairs: [(self.erase(name), self.erase(text, _STANDING_ALONE)) for name, text in pairs],
            "segments": lambda names: [*map(self.erase, names)],
            "values": self._erase_numbers,
            "event_id": self.erase,
            "trace_id": self.erase,
            "user_request_id": self.erase,
            "settings": self._erase_json,
            "error_type": self.erase,
            "listed_calls": self._erase_json,
            "key": lambda key: _as_text(key, self.erase_value),
            "headers": lambda headers: [
                {"key": self.erase(header["key"]), "value": _as_text(header["value"], self.erase)} for header in headers
            ],
            "value": lambda value: _as_text(value, self._erase_json),
        }
        if is_without_user(row):
            erasers["unit_id"] = lambda _: ANONYMOUS_UNIT_PREFIX + self.erase(unit.removeprefix(ANONYMOUS_UNIT_PREFIX))
        if "stage" in row:  # a refused record is not validated, so even its names may contain an ID
            erasers |= dict.fromkeys(("flag_key", "variation", "event"), self.erase)
        return row | {column: erase(row[column]) for column, erase in erasers.items() if row.get(column)}

    def erase(self, text: str, pattern: str = _BETWEEN_WORDS) -> str:
        """Return a text with pseudonyms in place of the IDs that it mentions.

        Other capitals get another pseudonym, so that two event IDs do not become duplicates.
        """

        def replace(decode: Callable[[str], str], match: re.Match[str]) -> str:
            identifier = decode(match[0])
            return match[0] if identifier in self._lookalikes else self._pseudonym(identifier)

        for spelling, decode in self._spellings(text).items():
            text = _in_any_case(spelling, pattern).sub(partial(replace, decode), text)
        return text

    def erase_value(self, text: str) -> str:
        """Like `erase`, but also replace a short ID that is the whole text, or follows its attribute's name.

        Signals and readouts name a segment as `customer_id=42`, `customer_id 42` or `customer_id: "42"`.
        """
        for name, value in self._short_attributes:
            after_name = _STANDING_ALONE.format(f"""({re.escape(name)}(?:[ =]|: "?)){re.escape(value)}""")
            text = re.sub(after_name, rf"\g<1>{self._pseudonym(value)}", text)
        return self._pseudonym(text) if text in self._ids else self.erase(text)

    def _erase_json(self, text: str) -> str:
        def erase_token(token: re.Match[str]) -> str:
            plain = _unescape(token[0])
            erased = self.erase(plain)
            return token[0] if erased == plain else json.dumps(erased)

        return self.erase(_JSON_TOKEN.sub(erase_token, text))

    def _erase_numbers(self, numbers: list[tuple[str, float]]) -> list[tuple[str, float]]:
        return [
            (self._pseudonym(name), 0.0) if self._is_id(name, number) else (self.erase(name), number)
            for name, number in numbers
        ]

    def _is_id(self, field: str, number: float) -> bool:
        return number in self._numbers and field not in self._metric_fields

    def _spellings(self, text: str) -> dict[str, Callable[[str], str]]:
        """Return the plain or percent-encoded IDs that may occur in a text, longest first, each with its decoder."""
        spellings: dict[str, Callable[[str], str]] = {}
        for word in _WORD.findall(_ascii_lower(text)):
            spellings |= self._by_word.get(word, {})
        return dict(sorted(spellings.items(), key=lambda item: -len(item[0])))

    def _search_array(self, array: pa.Array) -> Booleans:
        if array.null_count == len(array):
            return np.zeros(len(array), np.bool_)
        kind = array.type
        if pa.types.is_string(kind) or pa.types.is_binary(kind):
            return self._search_texts(array.cast(pa.binary()))
        if pa.types.is_map(kind):
            return self._search_array(array.cast(pa.list_(pa.struct([kind.key_field, kind.item_field]))))

        is_hit = np.zeros(len(array), np.bool_)
        if pa.types.is_dictionary(kind) and (in_texts := self._search_array(array.dictionary)).any():
            is_hit = np.append(in_texts, [False])[array.indices.fill_null(-1)]
        elif pa.types.is_list(kind) and (in_items := self._search_array(array.flatten())).any():
            is_hit[pc.list_parent_indices(array).to_numpy()[in_items]] = True
        elif pa.types.is_struct(kind):
            for child in array.flatten():
                is_hit |= self._search_array(child)
        return is_hit

    def _search_texts(self, texts: pa.Array) -> Booleans:
        validity, offsets, buffer = texts.buffers()
        data = buffer.to_pybytes().lower() if buffer else b""
        if len(self._encoded) <= _MAX_IDS_FOR_BYTE_SEARCH and not any(spelling in data for spelling in self._encoded):
            return np.zeros(len(texts), np.bool_)

        is_hit: Booleans = pc.is_in(texts, self._id_set).to_numpy(zero_copy_only=False, writable=True)
        if b"\\" in data:  # JSON escapes may hide an ID
            is_hit |= pc.match_substring(texts, "\\").fill_null(fill_value=False).to_numpy(zero_copy_only=False)

        buffers = [validity, offsets, pa.py_buffer(data.translate(_WORDS_ONLY))]
        words = pc.ascii_split_whitespace(pa.Array.from_buffers(pa.string(), len(texts), buffers, offset=texts.offset))
        is_known = pc.is_in(words.flatten().view(pa.binary()), self._word_set)
        is_hit[pc.list_parent_indices(words).filter(is_known).to_numpy()] = True
        return is_hit


def is_without_user(row: dict[str, Any]) -> bool:
    """Return whether a row is of a request without a user. Its unit ID only repeats the request's ID."""
    return is_anonymous(row.get("unit_id") or "") and not row.get("flag_key")


def possible_ids(text: str) -> set[str]:
    """Return the parts of a text that could be an ID: whole values, and sequences of up to `_MAX_ID_WORDS` words.

    Tombstones store only hashes of forgotten IDs, so each substring has to be hashed and looked up.
    """
    values = [_unescape(token) for token in _JSON_TOKEN.findall(text)] if "{" in text else [text]
    parts = set()
    for value in {*values, *map(unquote, values)}:
        parts.add(value)
        words = [*_WORD.finditer(value)]
        for index, first in enumerate(words):
            parts.update(value[first.start() : last.end()] for last in words[index : index + _MAX_ID_WORDS])
    return {part for part in parts if len(part) >= MIN_SEARCHED_ID_LENGTH}


def _ascii_lower(text: str) -> str:
    return text.encode(errors="surrogatepass").lower().decode(errors="surrogatepass")


def _in_any_case(spelling: str, pattern: str) -> re.Pattern[str]:
    return re.compile(pattern.format(f"(?ai:{re.escape(spelling)})"))


def _is_long_number(identifier: str) -> bool:
    """Return whether an ID is numeric, and so long that an equal number in an event is unlikely to be a coincidence."""
    match = _NUMBER.fullmatch(identifier)
    return match is not None and len(match["digits"]) >= MIN_SEARCHED_ID_LENGTH


def texts_in(cell: object) -> Iterator[str]:
    """Yield all texts in a cell or in parsed JSON. A number that equals an ID is an offset or a measurement."""
    if isinstance(cell, str):
        yield cell
    elif isinstance(cell, bytes):
        yield cell.decode(errors="surrogateescape")
    elif isinstance(cell, dict | list | tuple):
        for inner in cell.values() if isinstance(cell, dict) else cell:
            yield from texts_in(inner)


def _as_text(cell: str | bytes | None, change: Callable[[str], str]) -> str | bytes | None:
    """Apply a function of texts to a cell that may be bytes."""
    if isinstance(cell, bytes):
        return change(cell.decode(errors="surrogateescape")).encode(errors="surrogateescape")
    return cell and change(cell)


def _unescape(token: str) -> str:
    """Return the content of a JSON string; any other token as it is."""
    with suppress(ValueError):
        if token.startswith('"'):
            return str(json.loads(token))
    return token
