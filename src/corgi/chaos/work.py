"""The job description of a chaos client, and the identity of messages."""

from __future__ import annotations

from dataclasses import dataclass

REQUEST_TIMEOUT_S = 5.0


@dataclass(frozen=True, slots=True)
class Job:
    """A client's job. ``rate`` is publishes per second to each partition; ``patience_s`` limits the final wait."""

    name: str
    servers: str
    topic: str
    partitions: int
    rate: float = 25.0
    size: int = 200
    seed: int = 0
    patience_s: float = 30.0


def name_of(value: bytes | None) -> str:
    """Return the identity of a message, which is the first word of its value."""
    return (value or b"").split(b" ", 1)[0].decode("utf-8", "backslashreplace")
