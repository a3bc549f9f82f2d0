"""The results of ``mq.trace`` and ``mq.events``."""

from datetime import datetime
from typing import Literal, override

import msgspec

from corgi.client.arguments import as_datetime
from corgi.client.messages import Message

Kind = Literal[
    "published", "made", "uncommitted", "aborted", "scheduled", "cancelled", "released",
    "given", "in_flight", "failed", "done", "dead", "reopened", "purged", "expired", "skipped", "passed", "unknown",
    "paused", "limited", "postponed", "expedited", "filtered", "continued", "no_worker",
]  # fmt: skip


class TracePlace(msgspec.Struct, frozen=True):
    """The location of a message: its topic, partition and offset."""

    topic: str
    partition: int
    offset: int

    @override
    def __str__(self) -> str:
        return f"{self.topic} {self.partition}@{self.offset}"


class TraceEvent(msgspec.Struct, frozen=True):
    """Something that happened to a message. The traces guide describes each kind; later releases may add kinds.

    Attributes:
        timestamp: Milliseconds since 1970. For an event that describes the current state, the time of the trace.
        kind: The type of the event.
        group: The consumer group, or "" if the event does not belong to one.
        by: The name of the producer, consumer or group member, if known.
        attempt: The number of the attempt, for `given` and `failed`.
        text: The error text, or an explanation.
        again: When the retry or the timer is due, in milliseconds since 1970, or 0.
        places: The results, dead letter or retry copy of the message. For `made`, the message it was made from.
        node: The node that received the message, or 0 if unknown.
    """

    timestamp: int
    kind: Kind
    group: str = ""
    by: str = ""
    attempt: int = 0
    text: str = ""
    again: int = 0
    places: tuple[TracePlace, ...] = ()
    node: int = 0

    @property
    def time(self) -> datetime:
        """``timestamp`` as an aware datetime."""
        return as_datetime(self.timestamp)


class MessageTrace(msgspec.Struct, frozen=True):
    """A message and its events.

    Attributes:
        message: The message. If it was deleted, only its topic, partition and offset are set. If it is a timer, its
            offset is -1.
        events: The events, oldest first.
        history_start_ms: 0 if the history is complete. Otherwise, earlier events may have been deleted.
        stored: False if the message was deleted.
        timer: The ID of the timer, if the message is delayed and not in its topic.
    """

    message: Message[bytes]
    events: tuple[TraceEvent, ...]
    history_start_ms: int = 0
    stored: bool = True
    timer: str = ""
