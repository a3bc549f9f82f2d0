"""The worker options that the adapters for Celery, Django, Dramatiq and Taskiq all take."""

from dataclasses import dataclass

from corgi._internal import between, session_milliseconds
from corgi.integration import ATTEMPTS_MAX

ATTEMPTS_DEFAULT = 5
SESSION_DEFAULT = "10s"
LONG_SESSION_DEFAULT = "60s"  # of Dramatiq and Taskiq; Dramatiq's Redis broker also lets a worker be silent for so long


@dataclass(frozen=True, slots=True)
class WorkerOptions:
    """How a worker holds its tasks.

    Attributes:
        attempts: A task is dead-lettered after this many crashes while it ran in isolation.
        session_timeout: How long a silent worker keeps its tasks. A call that holds the GIL stops the heartbeats.

    Raises:
        CorgiError: `invalid-argument`.
    """

    attempts: int = ATTEMPTS_DEFAULT
    session_timeout: float | str = SESSION_DEFAULT

    def __post_init__(self) -> None:
        between(self.attempts, "attempts", 1, ATTEMPTS_MAX)
        session_milliseconds(self.session_timeout)
