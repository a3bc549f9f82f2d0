"""Open faults of the product. Random programs avoid their triggers, and ``test_job_model.py`` expects each to fail.

The model has no excuse for any of them. With a fix, move the entry's program to ``test_model_findings.py``.
"""

from collections.abc import Callable
from types import UnionType
from typing import NamedTuple


class KnownFailure(NamedTuple):
    """A step of this ``kind`` can trigger the fault if ``condition(step, state)`` holds. The rest is an example."""

    kind: type | UnionType
    condition: Callable
    rule: str
    steps: list
    features: tuple = ()
    partitions: int = 1


KNOWN: dict[str, KnownFailure] = {}


def is_triggered(step, state, allowed=()):
    """Return whether a step can meet a known failure whose name is not ``allowed``."""
    failures = [failure for name, failure in KNOWN.items() if name not in allowed]
    parts = (step, *step.parts())
    return any(isinstance(part, one.kind) and one.condition(part, state) for one in failures for part in parts)
