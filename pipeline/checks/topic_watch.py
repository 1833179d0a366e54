"""Watches the topics' settings for those that lose events, and reports them in the log and to Prometheus.

Such a setting does not stop the worker: Kafka deletes old records first, so a worker that keeps reading loses least.
"""

import logging
from contextlib import suppress

from contracts.errors import KafkaError
from contracts.flags import ContractBook
from runtime.kafka.topic_checks import TopicProblem
from runtime.kafka.topics import lossy_settings
from runtime.settings import Settings

log = logging.getLogger(__name__)


class TopicSettingsWatch:
    """A worker's view of the settings that lose events."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.problems = list[TopicProblem]()

    def refresh(self, contracts: ContractBook) -> None:
        """Read the settings again, and log each new problem. If the brokers do not answer, keep the last result."""
        with suppress(KafkaError):
            problems = lossy_settings(self._settings, contracts)
            for problem in problems:
                if problem not in self.problems:
                    level = logging.ERROR if problem.severity == "error" else logging.WARNING
                    log.log(level, "the topic %s %s; %s", problem.topic, problem.message, problem.remedy)
            self.problems = problems
