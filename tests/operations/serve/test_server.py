"""Logins, the request log, JSON, and what is computed when. Readouts are replaced by a count of their computations."""

import json
import logging
from pathlib import Path
from threading import Event
from urllib.request import urlopen

import pytest

from contracts.durations import HOUR, MINUTE
from contracts.errors import DamagedFile, ReadoutAborted, SettingsError, StorageUnavailable
from contracts.flags import load_contract
from operations.readout_jobs.isolation.processes import ReadoutProcesses
from operations.serve.content import RenderedReadout
from operations.serve.server import require_login
from readout.show.web.overview import FlagRow
from readout.show.web.site import flag_link
from responder.notifications import updates
from runtime.clock import Clock
from runtime.settings import Settings
from signals.store import SignalStore
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import open_lake
from sinks.exports import TablesExport, record_export
from sinks.storage import LocalStorage
from sinks.worker_reports import write_report
from tests.support.dead_letters.lakes import lab_on_disk
from tests.support.http_requests import get
from tests.support.pipeline.lab import Lab, exposure
from tests.support.pipeline.reports import worker_report
from tests.support.readout.lakes import FLAG, joined
from tests.support.signals.example import SIGNAL
from tests.support.waiting import until
from tests.support.web_server import computed, login, served


class Readouts:
    """Stands in for the computation of readouts, which can be held up or made to fail."""

    def __init__(self) -> None:
        self.calls = []
        self.error = None
        self.awaits_units = False
        self.durations = {}  # by flag; if there are any, only these flags are held up
        self.may_finish = Event()
        self.may_finish.set()

    def __call__(self, _settings, flag_key: str, experiment: str | None) -> RenderedReadout:
        self.calls.append(flag_key)
        if flag_key in self.durations or not self.durations:
            self.may_finish.wait(60)
        if self.error:
            raise self.error
        html = f'</head><!-- age -->computation {len(self.calls)}.<section id="right-now"></section>'
        row, duration_s = FlagRow(flag_key, "ready", "Go on"), self.durations.get(flag_key, 0)
        as_json = json.dumps([flag_key, experiment]).encode()
        return RenderedReadout(html, as_json, row, (), duration_s, awaits_units=self.awaits_units)


@pytest.fixture(autouse=True)
def readouts(monkeypatch: pytest.MonkeyPatch) -> Readouts:
    monkeypatch.setattr("operations.serve.readouts.render_readout", double := Readouts())
    monkeypatch.setattr(ReadoutProcesses, "run", lambda _self, _flag_key, function: function())
    return double


@pytest.fixture
def lake(tmp_path: Path) -> Path:
    open_lake(LocalStorage(tmp_path), lambda: "lake")
    ContractStore(LocalStorage(tmp_path)).save(load_contract(FLAG, "answers.yaml"))
    return tmp_path


def test_every_path_but_the_health_check_needs_the_password(lake: Path) -> None:
    with served(lake, serve_password="pä:ss") as address:
        for path in ("", "answers", "?unit=u", "api/overview", "signals/", "docs/alerts", "healthz/x"):
            for headers in ({}, login("pä"), {"Authorization": "Basic é"}):
                assert get(address + path, headers).status == 401
        assert get(address, login("pä:ss")).status == 200
        assert get(address + "healthz").status == 200


@pytest.mark.parametrize(
    ("options", "others"),
    [
        ({}, []),
        ({"serve_hosts": "a.example, Proxy.example"}, ["proxy.example"]),
        ({"serve_hosts": "proxy.example", "no_login": True}, ["proxy.example"]),
        ({"no_login": True}, ["proxy.example", "localhost.example", "127.0.0.1.example:80", "["]),
        ({"serve_password": "p"}, ["proxy.example", "localhost.example", "127.0.0.1.example:80", "["]),
    ],
)
def test_without_a_login_only_loopback_names_and_given_names_are_served(lake: Path, options, others) -> None:
    loopback = ["localhost:8080", "LOCALHOST.", "pages.localhost", "127.0.0.2", "[::1]:8080"]
    names = [*loopback, "proxy.example", "localhost.example", "127.0.0.1.example:80", "["]
    with served(lake, **options) as address:
        statuses = {name: get(address + "docs/", {"Host": name, **login("p")}).status for name in names}
        assert get(address + "healthz", {"Host": "probe.example"}).status == 200
    assert statuses == dict.fromkeys(names, 403) | dict.fromkeys([*loopback, *others], 200)


def test_requests_that_lack_the_header_of_the_login_proxy_are_refused(lake: Path) -> None:
    with served(lake, serve_user_header="X-Forwarded-User") as address:
        assert get(address).status == 403
        assert get(address, {"X-Forwarded-User": "kim"}).status == 200


@pytest.mark.parametrize("host", ["0.0.0.0", "::", ""])  # noqa: S104 - nothing listens there
def test_an_address_beyond_loopback_requires_a_login(host: str) -> None:
    for loopback in ("127.0.0.1", "::1", "localhost"):
        require_login(Settings(), loopback)
    require_login(Settings(serve_password="p"), host)
    require_login(Settings(serve_user_header="X-User"), host)
    with pytest.raises(SettingsError, match=r"set EVIDENCE_SERVE_PASSWORD.*--no-login"):
        require_login(Settings(), host)


def test_requests_are_logged_without_unit_ids(lake: Path, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.DEBUG), served(lake) as address:
        for path in ("answers?id=conv_7", "?unit=conv_7", "conv_7", "units/conv_7", "?unit=" + "conv_7" * 2_000):
            get(address + path)
    assert "GET /answers 200" in caplog.text
    assert "GET /?unit=*** 404" in caplog.text
    assert "conv_7" not in caplog.text


def test_unknown_paths_and_additional_viewers_trigger_no_computation(lake: Path, readouts: Readouts) -> None:
    with served(lake) as address:
        for path in ("favicon.ico", "a/b", "api/readouts/x", "dead-letters/x", "signals/x", "answers?experiment=x"):
            assert get(address + path).status == 404
        for path in ("", "answers", "answers/", "api/readouts/answers", "api/overview"):
            assert get(address + path).status == 200
    assert readouts.calls == ["answers"]


def test_links_keep_the_experiment_under_a_path_prefix(lake: Path) -> None:
    with served(lake, "tools/evidence/") as address:
        assert json.loads(get(address + "api/readouts/answers?experiment=answers_test").text)[1] == "answers_test"
        assert get(address.rstrip("/")).status == 200
        assert get(address.removesuffix("tools/evidence/")).status == 404


def test_the_overview_can_show_one_owners_flags(lake: Path) -> None:
    text = 'flag: {key: rank, type: string, owner: "R&D <b>", variations: {control: a}}'
    ContractStore(LocalStorage(lake)).save(load_contract(text, "rank.yaml"))
    query = "?owner=R%26D%20%3Cb%3E"
    with served(lake) as address:
        assert [row["flag_key"] for row in json.loads(get(f"{address}api/overview{query}").text)["flags"]] == ["rank"]
        page = get(address + query).text
        assert "No flag has this owner." in get(address + "?owner=nobody").text
    assert f'href="./{query}" aria-current="page">R&amp;D &lt;b&gt;<' in page
    assert 'href="./answers"' not in page


def test_a_flag_key_is_escaped_in_pages(lake: Path) -> None:
    text = FLAG.replace("key: answers\n", 'key: "a/<b>{?#"\n')
    ContractStore(LocalStorage(lake)).save(load_contract(text, "odd.yaml"))
    link = "a%2F%3Cb%3E%7B%3F%23"
    with served(lake) as address:
        assert f'<a href="./{link}">a/&lt;b&gt;{{?#</a>' in get(address).text
        assert get(address + link).status == get(f"{address}dead-letters/{link}").status == 200


def test_the_old_page_is_served_during_a_refresh(lake: Path, readouts: Readouts, monkeypatch) -> None:
    with served(lake) as address:
        assert "Updated " in get(address + "answers").text
        readouts.may_finish.clear()
        monkeypatch.setattr("operations.readout_jobs.freshness.MAX_AGE", 0)
        monkeypatch.setattr("operations.serve.cache.CachedResult.staleness", 61)
        until(lambda: get(address + "answers") and len(readouts.calls) == 2, 30, "a refresh")
        assert "computation 1." in get(address + "answers").text
        readouts.may_finish.set()
        until(lambda: "computation 1." not in get(address + "answers").text, 30, "the new page")


def test_an_open_readout_is_computed_again_only_after_a_change(lake: Path, readouts: Readouts, monkeypatch) -> None:
    monkeypatch.setattr("operations.serve.site.FRESH_S", 0.01)
    with served(lake) as address:
        until(lambda: "No new data" in get(address + "answers").text, 30, "a refresh")
        assert readouts.calls == ["answers"]
        ContractStore(LocalStorage(lake)).save(load_contract(f"{FLAG}# edited", "answers.yaml"))
        until(lambda: "computation 2." in get(address + "answers").text, 30, "the new page")


def add_flags(lake: Path, *keys: str) -> None:
    for key in keys:
        ContractStore(LocalStorage(lake)).save(load_contract(FLAG.replace("answers", key), f"{key}.yaml"))


def test_a_first_readout_that_takes_long_holds_up_no_page(lake: Path, readouts: Readouts, monkeypatch) -> None:
    monkeypatch.setattr("operations.serve.routes._FIRST_READOUT_S", 0.05)
    add_flags(lake, "b", "c")
    readouts.durations = {"answers": 60}
    readouts.may_finish.clear()

    def statuses():
        return {row["flag_key"]: row["status"] for row in json.loads(get(address + "api/overview").text)["flags"]}

    with served(lake) as address:
        until(lambda: statuses() == {"answers": "pending", "b": "ready", "c": "ready"}, 30, "the small flags")
        until(lambda: "Right now" in get(address + "answers").text, 30, "the last hour")
        assert get(address + "answers").status == 202
        readouts.may_finish.set()
        assert "computation" in computed(address + "answers").text


def test_a_starting_server_leaves_a_process_to_small_flags(lake: Path, readouts: Readouts, monkeypatch) -> None:
    readouts.durations = dict.fromkeys(["answers", "large", "larger"], 60)
    rows = dict.fromkeys(readouts.durations, 10**8) | {"small": 10**7}
    monkeypatch.setattr("operations.readout_jobs.inputs.count_recent_rows", lambda *_: rows)
    add_flags(lake, "large", "larger", "small")
    readouts.may_finish.clear()

    with served(lake) as address:
        until(lambda: get(address) and len(readouts.calls) >= 2, 30, "two readouts")
        assert "computation" in computed(address + "small").text
        assert len(readouts.calls) == 2
        readouts.may_finish.set()


@pytest.mark.parametrize(("duration_s", "at_once"), [(30.1, 1), (30, 2)])
def test_slow_flags_take_turns_and_say_that_they_are_computed(lake, readouts, monkeypatch, duration_s, at_once) -> None:
    monkeypatch.setattr("operations.serve.site.FRESH_S", 0.01)
    monkeypatch.setattr("operations.serve.cache._NOTICEABLE_S", 0.2)
    add_flags(lake, "large", "small")
    readouts.durations = {"answers": duration_s, "large": duration_s}
    with served(lake) as address:
        until(lambda: "Computing…" not in get(address).text, 30, "all readouts")
        readouts.may_finish.clear()
        readouts.calls.clear()
        monkeypatch.setattr("operations.readout_jobs.freshness.MAX_AGE", 0)
        for key in readouts.durations:
            until(lambda key=key: "Refreshing, started" in get(address + key).text, 30, "the note")
        until(lambda: "The last hour</a> is live" in get(address + "large").text, 30, "the last hour")
        until(lambda: len(readouts.calls) == at_once, 30, "the computations")
        if at_once == 1:
            until(lambda: get(address + "small") and "small" in readouts.calls, 30, "the small flag")
        readouts.may_finish.set()


@pytest.mark.slow
@pytest.mark.parametrize(("awaits_units", "status"), [(True, 202), (False, 200)])
def test_a_readout_without_units_is_not_shown_once_records_have_come(lake, readouts, monkeypatch, awaits_units, status):
    monkeypatch.setattr("operations.serve.routes._FIRST_READOUT_S", 0.05)
    monkeypatch.setattr("operations.serve.site._RETRY_S", 0.05)
    readouts.awaits_units = awaits_units
    with served(lake) as address:
        assert "computation 1." in computed(address + "answers").text
        readouts.may_finish.clear()
        lab = Lab(contracts=(load_contract(FLAG, "answers.yaml"),))
        lab.publish("exposures", exposure("a", 0).replace(b'"route"', b'"answers"'))
        writer = lab.writer(LocalStorage(lake))
        lab.read(writer, "exposures", most=2, at_end=True)
        lab.checkpoint(writer, close=False)

        until(lambda: get(address + "answers").status == status, 5, "the page")  # long before the next refresh
        readouts.may_finish.set()
        assert f"computation {1 + awaits_units}." in computed(address + "answers").text


def test_a_page_outlives_an_aborted_refresh(lake: Path, readouts: Readouts, monkeypatch) -> None:
    monkeypatch.setattr("operations.serve.site.FRESH_S", 0.05)
    with served(lake) as address:
        get(address + "answers")
        readouts.error = ReadoutAborted("it was killed")
        monkeypatch.setattr("operations.readout_jobs.freshness.MAX_AGE", 0)
        until(lambda: "refresh has failed: it was killed" in get(address + "answers").text, 30, "the note")
        assert "computation 1." in get(address + "answers").text


@pytest.mark.parametrize("path", ["", "answers", "signals/", "pipeline/", "dead-letters/", "dead-letters/answers"])
def test_each_page_updates_itself_and_shows_its_age(lake: Path, path: str) -> None:
    with served(lake) as address:
        page = computed(address + path).text
    assert ("<script data-refresh" in page, "Updated " in page) == (True, True)


@pytest.mark.parametrize("path", ["/pipeline", "/signals", "/dead-letters", "/docs", ""])
def test_a_section_gets_its_slash_and_keeps_the_query(lake: Path, path: str) -> None:
    with served(lake, "/evidence") as address, urlopen(f"{address[:-1]}{path}?a=b%20c", timeout=30) as response:  # noqa: S310
        assert response.url == f"{address[:-1]}{path}/?a=b%20c"


@pytest.mark.parametrize(("flag_key", "link"), [("healthz", "?flag=healthz"), ("signals", "signals")])
def test_a_flag_may_have_the_name_of_a_page(lake: Path, flag_key: str, link: str) -> None:
    ContractStore(LocalStorage(lake)).save(load_contract(FLAG.replace("answers", flag_key), "other.yaml"))
    with served(lake) as address:
        assert f'href="./{link}"' in get(address).text
        assert "computation" in computed(address + link).text
        assert computed(address + flag_link(flag_key, "x")).status == 404
        assert "computation" in computed(address + flag_link(flag_key, f"{flag_key}_test")).text
        assert "computation" in computed(updates.flag_link(address, flag_key)).text


def test_an_unmounted_lake_keeps_its_last_results_with_a_warning(lake: Path, monkeypatch) -> None:
    monkeypatch.setattr("operations.serve.site.FRESH_S", 0)
    monkeypatch.setattr("operations.serve.site.CATALOG_S", 0.05)
    away = lake.with_name(f"{lake.name} away")
    with served(lake) as address:
        computed(address + "answers")
        lake.rename(away)
        lake.mkdir()
        for path in ("", "answers"):
            until(lambda path=path: "check that it is mounted" in get(address + path).text, 30, "the warning")
        assert [get(address + path).status for path in ("answers", "api/readouts/answers")] == [200, 200]
        never_computed = computed(address + "answers?experiment=answers_test")
        assert (never_computed.status, "no lake here" in never_computed.text) == (503, True)
        away.replace(lake)
        until(lambda: "mounted" not in get(address + "answers").text, 30, "the recovery")


def test_a_lake_that_no_worker_has_created_yet_is_not_unmounted(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("operations.serve.site.CATALOG_S", 0)
    with served(tmp_path) as address:
        assert not any("no longer there" in get(address).text for _ in range(20))


def test_new_data_refreshes_a_readout_without_a_viewer(tmp_path: Path, readouts: Readouts, monkeypatch) -> None:
    monkeypatch.setattr("operations.serve.site.FRESH_S", 0)
    monkeypatch.setattr("operations.serve.site.CATALOG_S", 0.05)
    lab, storage = Lab(), LocalStorage(tmp_path)
    open_lake(storage, lambda: "lake")
    writer = lab.writer(storage)
    with served(tmp_path) as address:
        for _ in range(5):
            get(address)
        assert len(readouts.calls) == 1
        lab.publish("exposures", exposure("a", 0))
        lab.read_all(writer)
        lab.checkpoint(writer, close=False)
        until(lambda: len(readouts.calls) == 2, 30, "a refresh")


def test_a_cached_page_is_served_during_an_outage_but_not_after_damage(
    lake: Path, readouts: Readouts, monkeypatch
) -> None:
    monkeypatch.setattr("operations.serve.site.FRESH_S", 0.05)
    with served(lake) as address:
        get(address + "answers")
        readouts.error = StorageUnavailable("no answer")
        monkeypatch.setattr("operations.readout_jobs.freshness.MAX_AGE", 0)
        until(lambda: "refresh has failed: no answer" in get(address + "answers").text, 30, "the note")
        readouts.error = DamagedFile("a file is missing")
        until(lambda: get(address + "api/readouts/answers") == (503, '{"error": "a file is missing"}'), 30, "the error")


def test_a_new_signal_refreshes_its_readout(lake: Path, readouts: Readouts, monkeypatch) -> None:
    monkeypatch.setattr("operations.serve.site.CATALOG_S", 0.05)
    with served(lake) as address:
        get(address)
        readouts.may_finish.clear()
        SignalStore(LocalStorage(lake)).add(SIGNAL.model_copy(update={"flag_key": "answers"}))
        until(lambda: len(readouts.calls) == 2, 30, "a refresh")
        assert "lacks the newest" in get(address + "answers").text
        readouts.may_finish.set()
        until(lambda: "lacks the newest" not in get(address + "answers").text, 30, "the new page")
        assert json.loads(get(address + "api/overview").text)["flags"][0]["signals"][0]["id"] == SIGNAL.id


def test_runbooks_open_without_a_lake(tmp_path: Path) -> None:
    with served(tmp_path) as address:
        assert get(address).status == 503
        assert '<h2 id="evidencestoragefailing">' in get(address + "docs/alerts.md").text


def test_the_large_cookies_of_login_proxies_are_accepted(lake: Path) -> None:
    with served(lake) as address:
        assert get(address + "answers", {"Cookie": f"session={'x' * 30_000}"}).status == 200


def test_dead_letters_without_a_known_flag_are_counted_and_listed(tmp_path: Path) -> None:
    lab, storage = Lab(), LocalStorage(tmp_path)
    open_lake(storage, lambda: "lake")
    lab.publish(
        "exposures", *[b"{'a': 1}"] * 3, *[exposure("a", 0, flagKey="<i>typo")] * 4, exposure("b", 0, failed=[])
    )
    writer = lab.writer(storage)
    lab.read_all(writer)
    lab.checkpoint(writer, close=False)
    with served(tmp_path) as address:
        until(lambda: json.loads(get(address + "api/overview").text)["dead_letters_without_flag"] == 7, 30, "the count")
        assert 'href="dead-letters/">7 dead letters' in get(address).text
        every, own = (get(f"{address}dead-letters/{flag}").text for flag in ("", "route"))
    assert all(
        text in every
        for text in (
            "8 dead letters",
            "not_json",
            "&lt;i&gt;typo",
            "unknown_flag in field flagKey",
            "schema_violation in field failed",
        )
    )
    assert all(text in own for text in ("1 dead letter<", "schema_violation in field failed"))


def test_every_page_warns_of_a_dead_worker_and_one_page_shows_the_pipeline(tmp_path: Path) -> None:
    lab = lab_on_disk(tmp_path)
    lab.publish("exposures", exposure("a", 0), exposure("b", 48), b"{")
    lab.checkpoint(lab.reader(), close=True)
    write_report(lab.storage, worker_report(lab.now, host="<b>host"))

    with served(tmp_path) as address:
        for path in ("", "signals/", "dead-letters/", "docs/alerts", "pipeline/"):
            assert "No worker is running" in get(address + path).text
        page, status = get(address + "pipeline/").text, json.loads(get(address + "api/pipeline").text)

    assert "&lt;b&gt;host" in page
    assert "evidence dlq show exposures/0/2" in page
    assert status["health"]["status"] == "missing"
    expected = {"facts": 1, "joined": 1, "open": 1, "refused": {"not_json": 1}}
    assert status["records"].items() >= expected.items()
    assert status["records"]["read"] == {"exposures": 3, "outcomes": 0, "guardrails": 0}
    assert "No export has written tables" in page


def test_the_page_of_the_pipeline_shows_each_export_and_its_problem(tmp_path: Path) -> None:
    storage, now = lab_on_disk(tmp_path).storage, Clock().now()
    record_export(storage, TablesExport("s3://analytics", "delta", now, now - 5 * MINUTE, every=5 * MINUTE))
    record_export(storage, TablesExport("/<b>silent", "parquet", now - HOUR, every=5 * MINUTE))
    record_export(storage, TablesExport("/once", "parquet", now - 2 * HOUR, now - 2 * HOUR))

    with served(tmp_path) as address:
        exports = until(lambda: json.loads(get(address + "api/pipeline").text)["exports"])
        page = get(address + "pipeline/").text

    assert [(export["place"], export["is_running"], bool(export["problem"])) for export in exports] == [
        ("s3://analytics", True, False),
        ("/<b>silent", False, True),
        ("/once", False, False),
    ]
    assert "The export has stopped</h1>" in page
    assert "The export to /&lt;b&gt;silent has been silent" in page
    assert "start it again" in page


@pytest.mark.parametrize("path", ["pipeline/", "dead-letters/"])
def test_dead_letters_show_their_first_time_and_a_stray_space(tmp_path: Path, path: str) -> None:
    lab = Lab()
    lab.publish("exposures", exposure("a", 0), exposure("b", 0).replace(b"control", b"control "))
    with served(joined(tmp_path, lab)) as address:
        until(lambda: "unknown_variation" in get(address + path).text, 30, "the count")
        page = get(address + path).text
    assert ("variation &#39;control &#39;" in page, 'data-name="first' in page) == (True, True)


def test_an_export_that_was_stopped_heads_the_page_of_the_pipeline(tmp_path: Path) -> None:
    storage, now = lab_on_disk(tmp_path).storage, Clock().now()
    record_export(storage, TablesExport("/tables", "parquet", now, now, every=5 * MINUTE, has_stopped=True))
    with served(tmp_path) as address:
        until(lambda: json.loads(get(address + "api/pipeline").text)["exports"])
        header = get(address + "pipeline/").text.split("</header>")[0]
    assert ("The export has stopped</h1>" in header, "start it again" in header) == (True, True)
    assert "evidence export tables --to /tables --every 5m" in header
