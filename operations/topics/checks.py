"""`evidence topics check`: checks the topics' configuration, whether workers can start, and who else reads them."""

from collections.abc import Iterator, Mapping

from contracts.errors import EvidenceError, KafkaError, SharedTopics
from contracts.flags import ContractBook
from contracts.records import TopicOffsets
from pipeline.checks.other_readers import other_readers
from pipeline.checks.preflight import known_start_problems
from runtime.kafka.relay_progress import relay_dead_letter_topic
from runtime.kafka.topic_checks import TopicProblem
from runtime.kafka.topics import await_brokers, check_forgotten_topic, check_relay_topic, check_topics, offsets_of
from runtime.settings import Settings
from sinks.storage import Storage


def find_problems(settings: Settings, storage: Storage, contracts: ContractBook) -> list[TopicProblem]:
    """Return the problems, worst first. Raises KafkaUnavailable if no broker answers."""
    problems = check_topics(settings, contracts)
    try:
        topics = offsets_of(await_brokers(settings.librdkafka()), settings.topics)
    except KafkaError:
        if any(problem.severity == "error" for problem in problems):  # such as a partition without a leader
            return problems
        raise

    counts = {topic.partitions for topic in topics.values()}
    errors = []
    if len(topics) == len(settings.topics) and len(counts) == 1:  # `check_topics` has reported the other cases
        errors = known_start_problems(settings, storage, topics, contracts)
    problems += [_as_problem(error, settings) for error in errors]
    problems += check_forgotten_topic(settings)
    problems += check_relay_topic(settings, relay_dead_letter_topic(settings))
    if topics and settings.reroute and not any(isinstance(error, SharedTopics) for error in errors):
        problems += _warn_of_readers(settings, topics)
    return sorted(problems, key=lambda problem: ("error", "warning", "note").index(problem.severity))


def _warn_of_readers(settings: Settings, topics: Mapping[str, TopicOffsets]) -> Iterator[TopicProblem]:
    """Yield a warning for each topic that other consumer groups read, since rerouting shows them duplicates."""
    remedy = "set EVIDENCE_REROUTE=false, or give the workers topics of their own (docs/changing-topics.md)"
    readers, unchecked = other_readers(settings, topics)
    if unchecked:
        message = f"other consumer groups were not checked ({unchecked})"
        yield TopicProblem("note", ", ".join(topics), message, f"if there are any, {remedy}")
    for name, groups in readers.items():
        message = (
            f"other consumer groups read it ({', '.join(groups)}), and they see a record twice when a worker copies it "
            "to its unit's partition"
        )
        yield TopicProblem("warning", name, message, remedy)


def _as_problem(error: EvidenceError, settings: Settings) -> TopicProblem:
    """Turn an error of the form "problem; fix" into a problem of the topic that it names, or else of the lake."""
    message, _, remedy = str(error).partition("; ")
    subject = next((name for name in settings.topics if name in message.split()), "lake")
    return TopicProblem("error", subject, message, remedy)
