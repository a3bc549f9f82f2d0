"""Open faults of the product. Random programs avoid their triggers, and ``test_job_model.py`` expects each to fail.

The model has no excuse for any of them. With a fix, move the entry's program to ``test_model_findings.py``.
"""

from collections.abc import Callable
from types import UnionType
from typing import NamedTuple

from model.jobs.administration import Configure
from model.jobs.consuming import Finish, StartWorker
from model.jobs.publishing import Publish, PublishAtomically, SubmitBatch
from model.jobs.records import HOURLY
from model.jobs.timing import DeleteSchedule, PutSchedule


class KnownFailure(NamedTuple):
    """A step of this ``kind`` can trigger the fault if ``condition(step, state)`` holds. The rest is an example."""

    kind: type | UnionType
    condition: Callable
    rule: str
    steps: list
    features: tuple = ()
    partitions: int = 1


def _retries_with_unused_rate(step, state):
    """A retry that overtakes an attachment can make the worker drop the redelivery, which is not refunded."""
    group = state.groups[step.group]
    is_unused = group.key_rate == HOURLY and state.job(step.job).key not in group.spent
    return is_unused and step.verdict in ("retry", "postpone", "raise")


KNOWN = {
    "dropped-redelivery-uses-the-rate": KnownFailure(
        Finish,
        _retries_with_unused_rate,
        "a job does not start",
        [
            Publish(2, key="b"),
            Publish(3, plan="ack"),
            PutSchedule(5),
            PublishAtomically(7, keys="aa"),
            SubmitBatch(9),
            Publish(18, key="c", plan="keep postponing"),
            StartWorker(19, slots=2),
            Finish(7),
            Configure("key_rate", HOURLY),
            DeleteSchedule(),
            Finish(8, "postpone"),
        ],
        ("results", "two_groups"),
    ),
}


def is_triggered(step, state, allowed=()):
    """Return whether a step can meet a known failure whose name is not ``allowed``."""
    failures = [failure for name, failure in KNOWN.items() if name not in allowed]
    parts = (step, *step.parts())
    return any(isinstance(part, one.kind) and one.condition(part, state) for one in failures for part in parts)
