"""Rolls a flag back on a severe rollback signal, in FeatBit or through a webhook.

A starting point for a program of your own. Its "rolled back" only means that the request was accepted: prefer
`evidence respond`, which verifies the effect and notifies people. See docs/rolling-back.md. Changes need --apply.
"""

import json
import os
import sys
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError
from urllib.parse import quote
from urllib.request import HTTPRedirectHandler, Request, build_opener

from confluent_kafka import Consumer

__all__ = ["LeftToPeople", "Signal", "call", "check_unchanged", "run"]

APPLY = "--apply" in sys.argv
FALLBACK = "fallback"  # the variation's name, as in flag.rollback.defaultVariation of the flag file
LONGEST = timedelta(hours=1)
PAUSE_S = 1.0  # between two attempts
AWAY = {HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS}  # and all from 500 on

Signal = dict[str, Any]  # `evidence contracts schema signal` describes it


class LeftToPeople(Exception):
    """Why the program does not roll back."""


class NoRedirects(HTTPRedirectHandler):
    """Makes a redirect an error: a login page would answer 200."""

    def redirect_request(self, *_: object) -> None:
        return None


def call(method: str, url: str, headers: Mapping[str, str], body: object = None) -> Any:  # noqa: ANN401 - JSON
    """Send JSON, and return that of the answer, if it is JSON. Without --apply, only GET is sent."""
    data = None if body is None else json.dumps(body).encode()
    if method != "GET" and not APPLY:
        raise LeftToPeople(f"run with --apply to send: {method} {url} {data.decode() if data else ''}")
    headers = {"Content-Type": "application/json", **headers}
    with build_opener(NoRedirects).open(Request(url, data, headers, method=method), timeout=30) as response:
        is_json = method == "GET" or response.headers.get_content_type() == "application/json"
        return json.loads(response.read() or "null") if is_json else None


def check_unchanged(signal: Signal, changed: datetime) -> None:
    """Leave the flag to people if it was changed after the signal: they have rolled back, or started again."""
    if changed > datetime.fromisoformat(signal["time"]):
        raise LeftToPeople("the flag was changed after the signal")


def featbit(flag_key: str, signal: Signal) -> None:
    """Set the flag's default to the fallback in FeatBit."""
    url = f"{os.environ['FEATBIT_URL']}/api/v1/envs/{os.environ['FEATBIT_ENVIRONMENT']}/feature-flags/{flag_key}"
    headers = {"Authorization": os.environ["FEATBIT_TOKEN"]}
    flag = call("GET", url, headers)["data"]
    check_unchanged(signal, datetime.fromisoformat(flag["updatedAt"]).replace(tzinfo=UTC))
    fallback = next((each["id"] for each in flag["variations"] if each["name"] == FALLBACK), None)
    if fallback is None:
        raise LeftToPeople(f"the flag has no variation {FALLBACK} in FeatBit")
    served = [{"id": fallback, "rollout": [0, 1], "exptRollout": 1}]  # to all whom no targeting rule names
    answer = call("PATCH", url, headers, [{"op": "replace", "path": "/fallthrough/variations", "value": served}])
    if not answer["success"]:
        raise LeftToPeople(f"FeatBit refuses: {answer['errors']}")


def webhook(_flag_key: str, signal: Signal) -> None:
    """Post the signal to a webhook, which rolls back; the signal's `id` is the same if it comes again."""
    call("POST", os.environ["ROLLBACK_WEBHOOK"], {}, signal)


def handle(signal: Signal, roll_back: Callable[[str, Signal], None]) -> str:
    """Roll back if the signal asks for it, and say what was done. Raises an error if the flag service is away."""
    age = datetime.now(UTC) - datetime.fromisoformat(signal["time"])
    if signal["severity"] != "severe" or "segment" in signal or age > LONGEST:
        return "left to people"
    if signal.get("variation") == FALLBACK:
        return f"left to people: {FALLBACK} itself does harm; switch the feature off"
    try:
        roll_back(quote(signal["flagKey"], safe=""), signal)
    except LeftToPeople as why:
        return f"left to people: {why}"
    except HTTPError as error:
        if error.code >= HTTPStatus.INTERNAL_SERVER_ERROR or error.code in AWAY:
            raise
        return f"left to people: the flag service answers {error.code} {error.reason}"
    return "rolled back"


def run(roll_back: Callable[[str, Signal], None]) -> None:
    """Call `roll_back` for each signal that asks for it, until it succeeds or the harm is over.

    It gets the flag key as part of a URL, and the signal.
    """
    servers = os.environ.get("EVIDENCE_BOOTSTRAP_SERVERS", "localhost:9092")
    group = {"group.id": f"roll_back{'' if APPLY else '_dry_run'}", "enable.auto.commit": False}
    consumer = Consumer({"bootstrap.servers": servers, "auto.offset.reset": "earliest", **group})
    consumer.subscribe([os.environ.get("EVIDENCE_SIGNALS_TOPIC", "rollback_signals")])
    waiting: dict[str, Signal] = {}
    handled, reported, is_new = set[str](), set[str](), False

    def report(signal: Signal, what: str) -> None:
        line = f"{signal['flagKey']} {signal['id']} {what}"
        if line not in reported:
            reported.add(line)
            print(line, flush=True)

    while True:
        record = consumer.poll(PAUSE_S)
        if record is not None and record.error() is None:
            signal, is_new = json.loads(record.value()), True
            if "ended" in signal:
                waiting.pop(signal["id"], None)
                handled.add(signal["id"])
            elif signal["id"] not in handled:
                waiting[signal["id"]] = signal
            continue  # the end of a signal may be there already
        for signal in [*waiting.values()]:
            try:
                report(signal, handle(signal, roll_back))
            except (OSError, HTTPException, ValueError, LookupError) as error:
                report(signal, f"is tried again: {error}")
                continue
            handled.add(signal["id"])
            del waiting[signal["id"]]
        if is_new and not waiting:  # started again, the program begins with what waited
            consumer.commit()
            is_new = False


if __name__ == "__main__":
    if "FEATBIT_URL" in os.environ:
        run(featbit)
    elif "ROLLBACK_WEBHOOK" in os.environ:
        run(webhook)
    else:
        sys.exit("set FEATBIT_URL or ROLLBACK_WEBHOOK; docs/rolling-back.md names the programs for other flag services")
