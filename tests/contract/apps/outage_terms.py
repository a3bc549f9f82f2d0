"""The cells and the shrunk timeouts of the outage matrix, on which the suite and the applications agree."""

import re
from typing import NamedTuple

REQUEST_S = 1.0  # for a request or a connection, and for a publish of Django, Dramatiq and Taskiq
PUBLISH_S = 1.5  # Celery's publish_timeout
REPEAT_S = 2.0  # how long the SDK repeats a delayed message
OVERDUE_S = 0.5  # after which Celery sends nothing new to a queue
PATIENCE_FACTOR = 5  # a Celery task waits for this many times its publish_timeout
LONG_S = 6.0  # outlasts each timeout above, and the 4 s after which a client closes a silent connection
DELAY_S = 0.2  # of a delayed send
NAME = re.compile(rb"<[a-z.-]+>")


class Cell(NamedTuple):
    """One call in one outage. Its name is in every message that it sends.

    Attributes:
        outage: "crash", "stall" or "minority".
        framework: The application is the module ``outage_FRAMEWORK``.
        backend: The result backend: "corgi", "other" or "none".
        place: "task", or "caller" for a process that is no worker.
        kind: What it does: a kind of send, "result" to only return, or one of the application's ``READS``.
        sender: What its process has sent before: "fresh" nothing, "used" to the same queue, "elsewhere" to another.
        wait: "long" outlasts each timeout, and "short" meets only the end of the outage. "exhausted" has Celery's
            default retry policy, and the outage lasts until it gives up.
    """

    outage: str
    framework: str
    backend: str
    place: str
    kind: str
    sender: str
    wait: str

    @classmethod
    def named(cls, name: str) -> Cell:
        return cls(*name.strip("<>").split("."))

    @property
    def name(self) -> str:
        return f"<{'.'.join(self)}>"

    @property
    def queue(self) -> str:
        """The queue that it sends to. No worker reads it, and it exists only if a sender has used it."""
        return f"{self.outage}-{self.sender}"

    @property
    def earlier_queue(self) -> str | None:
        return {"used": self.queue, "elsewhere": "earlier"}.get(self.sender)

    @property
    def delay_s(self) -> float:
        return DELAY_S if self.kind in ("delayed", "delayed-retry") else 0
