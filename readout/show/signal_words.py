"""The words and figures of signals and backtests, the same on the terminal and on the page."""

import math
from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import PurePath
from typing import Any

from contracts.durations import MINUTE, format_duration
from contracts.formatting import amount, duration
from readout import format as figures

Json = Mapping[str, Any]


def moment(text: str) -> str:
    """Return a time of the JSON, as in 6 January 14:05."""
    return figures.moment(datetime.fromisoformat(text))


def describe_end(signal: Json, now: int) -> str:
    """Say whether the harm of a signal continues at a time (µs), or when it was over."""
    ended = signal["ended"]
    if ended is None or datetime.fromisoformat(ended).timestamp() * 1_000_000 > now:
        return "continues"
    began = moment(signal["time"]).rpartition(" ")[0]
    return f"ended {moment(ended).removeprefix(began).strip()}"


def headline(backtest: Json) -> str:
    """Say how many rules would have fired."""
    rules = backtest["rules"]
    names = [rule["name"] for rule in rules if rule["fired"]]
    if not names:
        return "No rule would have fired"
    return f"{names[0]} would have fired" if len(names) == 1 else f"{len(names)} of {len(rules)} rules would have fired"


def lead(backtest: Json) -> str:
    """Return the sentence below the headline, about the rules that would not have fired."""
    rules = backtest["rules"]
    file = PurePath(backtest["file"]).name
    if not any(rule["fired"] for rule in rules):
        return f"This is how close each rule of {file} came."
    not_fired = [rule for rule in rules if not rule["fired"]]
    quiet_count = sum(map(could_fire, not_fired))
    could_not = f", and {len(not_fired) - quiet_count} could not fire" if quiet_count < len(not_fired) else ""
    return f"{quiet_count or 'No'} other rule{'' if quiet_count == 1 else 's'} of {file} stayed quiet{could_not}."


def could_fire(rule: Json) -> bool:
    """Return whether a rule ever had enough units."""
    return bool(rule["most_units"] >= rule["minimum_units"])


def describe_firings(rule: Json) -> str:
    """Say when a rule would have fired."""
    times: Sequence[str] = [signal["time"] for signal in rule["fired"]]
    if times:
        return moment(times[0]) + (f", and {len(times) - 1} more" if len(times) > 1 else "")
    return "never" if could_fire(rule) else "could not"


def verdict(rule: Json) -> str:
    """Say in one or two sentences what a rule would have done, and what to make of it."""
    needed = rule["minimum_units"]
    max_units = rule["most_units"]
    window = rule["window_minutes"]
    if not max_units and not could_fire(rule):
        return "It could not fire: no units had a value for it."
    if not could_fire(rule):
        # A segment rule has no sliding window; it is evaluated at each full hour.
        span = f" in {duration(window * MINUTE)}" if window else " at a full hour"
        hours = math.ceil(window * needed / max_units / 60) if window and max_units else 0
        longer = f" Give it a window of {hours}h or more." if hours else ""
        available = f"there were {max_units:,} at most"
        return f"It could not fire: it needs {needed:,} units of a variation{span}, and {available}.{longer}"
    strictest = f"Strictest quiet threshold: {strictest_quiet_threshold(rule)}." if rule["quiet"] else ""
    if not rule["fired"]:
        return strictest
    first = rule["fired"][0]
    more = len(rule["fired"]) - 1
    later_signals = f" There would have been {more} more signal{'s' if more > 1 else ''}." if more else ""
    return f"{moment(first['time'])}: {first['summary']}.{later_signals} {strictest}".rstrip()


def describe_worst_value(rule: Json) -> str:
    """Return the worst value that was measured, and the threshold."""
    value = rule["reached"]["value"]
    variation = rule["reached"]["variation"]
    if rule["measure"] == "events":
        return f"{value:g} by {variation}" if value else "none"
    prefix = f"{variation} " if variation and value else ""
    return f"{prefix}{amount(value, rule['measure'])}, threshold {amount(rule['limit'], rule['measure'])}"


def describe_other_variations(rule: Json, signal: Json) -> str:
    """Return the values that the other variations had when the signal was raised.

    Empty if the signal's summary already states control's rate. That rate covers a different time span, so the two
    figures would seem to contradict each other.
    """
    if "incident_control" in signal["evidence"]["numbers"]:
        return ""
    other_curves = [curve for curve in rule["curves"] if curve["variation"] not in {None, signal["variation"]}]
    latest_values = {
        curve["variation"]: point["value"]
        for curve in other_curves
        for point in curve["points"]
        if point["at"] <= signal["time"]
    }
    return ", ".join(f"{variation} {amount(value, rule['measure'])}" for variation, value in latest_values.items())


def incidents(counts: Json) -> str:
    """Say how many reports a severe issue has."""
    reports = counts["reports"]
    units = counts["units"]
    return f"{reports:,} incident{'s' * (reports != 1)} in {units:,} unit{'s' * (units != 1)}"


def strictest_quiet_threshold(rule: Json) -> str:
    """Return the strictest threshold that would not have fired, as it is written in a flag file."""
    if rule["quiet"] is None:
        return ""
    if rule["measure"] == "relative":
        return f"{rule['quiet'] * 100:g}%"
    return format_duration(round(rule["quiet"])) if rule["measure"] == "minutes" else f"{rule['quiet']:g}"
