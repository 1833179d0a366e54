"""`evidence contracts check --kafka` with a real broker."""

from collections.abc import Callable

from cli.contracts import topic_findings
from contracts.durations import parse_duration
from contracts.flags import load_contract
from runtime.kafka.topics import create_topics
from runtime.settings import Settings
from tests.support.kafka.brokers import ApacheKafka
from tests.support.pipeline.records import EXAMPLE


def test_topics_are_checked_against_the_windows_of_the_flag_files(
    apache: ApacheKafka, settings_for: Callable[..., Settings]
) -> None:
    settings = settings_for(apache.bootstrap)
    contract = load_contract(EXAMPLE, "flag.yaml")

    def errors(current: Settings) -> dict[str, str]:
        return {each.file: each.message for each in topic_findings(current, [contract]) if each.severity == "error"}

    missing = errors(settings)
    assert all("does not exist; run: evidence topics create" in missing[topic] for topic in settings.topics)
    create_topics(settings, [contract], 2, -1)
    assert errors(settings) == {}
    with_long_lateness = settings.model_copy(update={"allowed_lateness": parse_duration("30d")})
    assert set(errors(with_long_lateness)) == set(settings.topics)
