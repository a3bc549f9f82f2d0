"""The base class of the chaos clients, their job description, and the identity of messages."""

import asyncio
import random
from abc import ABC, abstractmethod
from dataclasses import dataclass

from corgi.lab.chaos.recorder import Recorder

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


class Client(ABC):
    """The base of every role."""

    def __init__(self, job: Job, recorder: Recorder, stop: asyncio.Event) -> None:
        self._job = job
        self._recorder = recorder
        self._stop = stop
        self._chance = random.Random(job.seed)

    @abstractmethod
    async def run(self) -> None:
        """Run until ``stop`` is set and pending operations have ended."""


def name_of(value: bytes | None) -> str:
    """Return the identity of a message, which is the first word of its value."""
    return (value or b"").split(b" ", 1)[0].decode("utf-8", "backslashreplace")
