"""Open faults of the product. Random programs avoid their triggers, and a test checks that each still occurs.

The model has no excuse for any of them. With a fix, move the entry's program to ``test_model_findings.py``.
"""

from collections.abc import Callable
from typing import NamedTuple

from model.jobs.administration import RecreateTopic
from model.jobs.consuming import Finish, StopWorker
from model.steps import LASTING_FAULTS, Fault


class KnownFailure(NamedTuple):
    kind: type  # of the step that triggers it
    condition: Callable  # of that step and the model


KNOWN = {
    "full-disk": KnownFailure(Fault, lambda step, _: step.kind in LASTING_FAULTS),
    "cyclic-result": KnownFailure(Finish, lambda step, _: step.verdict == "cyclic"),
    "reused-offset": KnownFailure(RecreateTopic, lambda _, state: state.callers),
    "stopped-thread": KnownFailure(StopWorker, lambda step, state: state.workers[step.worker].kind == "threads"),
}


def is_triggered(step, state, allowed=()):
    """Return whether a step can meet a known failure whose name is not ``allowed``."""
    failures = [failure for name, failure in KNOWN.items() if name not in allowed]
    parts = (step, *step.parts())
    return any(isinstance(part, one.kind) and one.condition(part, state) for one in failures for part in parts)
