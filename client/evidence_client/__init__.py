"""Publishes the exposures, outcomes and guardrail events of AI features.

    evidence = Evidence(KafkaPublisher({"bootstrap.servers": "localhost:9092"}))
    with evidence.run(assignment) as run:
        response = run.answered(openai.chat.completions.create(model=model, messages=messages))
    run.outcome("support_conversation_outcome", {"resolvedWithoutEscalation": True})

Start at `evidence.py` and `run.py`. The modules `openfeature`, `growthbook`, `optimizely` and `statsig` create
assignments from the decisions of these flag SDKs.
"""

from evidence_client.assignments import Assignment, Assignments, Route
from evidence_client.events import Kind, Message
from evidence_client.evidence import Evidence
from evidence_client.kafka import KafkaPublisher
from evidence_client.publisher import Counts, DropReason, Loss, MemoryPublisher, Publisher, SkipReason
from evidence_client.responses import Usage
from evidence_client.run import Run

__all__ = [
    "Assignment",
    "Assignments",
    "Counts",
    "DropReason",
    "Evidence",
    "KafkaPublisher",
    "Kind",
    "Loss",
    "MemoryPublisher",
    "Message",
    "Publisher",
    "Route",
    "Run",
    "SkipReason",
    "Usage",
]
