"""Tickets, with which another thread sends a partition's next batches itself (ADR 86).

The sender lends an idle queue by issuing a ticket, and recalls it before it uses the queue again. Neither side waits
for the other, or takes a lock. Each writes one field, and then reads the other's:

1. The holder stores its attempt in the ticket, and sends it only if the ticket is not recalled.
2. The sender marks the ticket as recalled, and then reads the latest attempt.

So the sender sees every attempt that is sent. Unless that is stored already, it adopts it as a batch in flight, with
the same producer ID and sequence number, and the usual rules retry it.

Invariant: a ticket has one holder at a time, and at most one attempt that is not stored.
"""

from collections.abc import Callable
from typing import Any

from corgi.client.core.links import Answer


class DirectAttempt:
    """One record, which the holder of a ticket sends.

    Attributes:
        is_stored: Set by the holder.
        batch: The ``OutgoingBatch`` as which the sender has adopted it, or None.
        on_answer: Passes the node's answer to the sender that has adopted it.
    """

    __slots__ = ("batch", "deadline", "encoded", "is_stored", "on_answer", "sent_at", "sequence")

    def __init__(self, sequence: int, encoded: bytes, sent_at: float, deadline: float) -> None:
        self.sequence = sequence
        self.encoded = encoded
        self.sent_at = sent_at
        self.deadline = deadline
        self.is_stored = False
        self.batch: Any = None
        self.on_answer: Callable[[Answer], None] | None = None


class Ticket:
    """The right to use a queue's next sequence numbers, through the connection ``line`` to ``node``."""

    __slots__ = ("attempt", "epoch", "first_sequence", "is_recalled", "line", "node", "producer_id")

    def __init__(self, line: object, node: int, producer_id: int, epoch: int, first_sequence: int) -> None:
        self.line = line
        self.node = node
        self.producer_id = producer_id
        self.epoch = epoch
        self.first_sequence = first_sequence
        self.attempt: DirectAttempt | None = None
        self.is_recalled = False

    def next_sequence(self) -> int | None:
        """Return the sequence number of the holder's next attempt, or None while the previous one is not stored."""
        previous = self.attempt
        if previous is None:
            return self.first_sequence
        return previous.sequence + 1 if previous.is_stored else None

    def begin(self, attempt: DirectAttempt) -> bool:
        """Return whether the holder may send this attempt. If not, the sender may have adopted it all the same."""
        self.attempt = attempt
        return not self.is_recalled

    def recall(self) -> DirectAttempt | None:
        """End the ticket, and return its last attempt."""
        self.is_recalled = True
        return self.attempt
