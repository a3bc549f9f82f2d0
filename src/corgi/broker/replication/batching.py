"""Small batches of one turn that share a command, and each has a result of its own.

Most applications send requests of one message. What a command costs, here and at apply on every node, is paid once for
those that come in one turn and go to one Paxos group.

Invariant: they keep their places among the commands of the group. Whatever is submitted behind them, goes behind them.
"""

from __future__ import annotations

from corgi.base.command import encode_append, encode_data
from corgi.base.ids import TopicId
from corgi.base.limits import KIB
from corgi.broker.service.host import Taker
from corgi.state.outcomes import Outcome

COMMAND_BYTES = 64 * KIB
BATCHES_MAX = 128


class SharedCommand:
    """The batches of one command, as long as it is open. All are waited for equally long."""

    __slots__ = ("_appends", "_size", "_takers", "deadline", "timeout_s")

    def __init__(self, timeout_s: float, deadline: float) -> None:
        self.timeout_s = timeout_s
        self.deadline = deadline
        self._appends: list[tuple[TopicId, int, bytes]] = []
        self._takers: list[Taker] = []
        self._size = 0

    def takes(self, timeout_s: float) -> bool:
        """Another batch that is waited for as long."""
        return timeout_s == self.timeout_s and self._size < COMMAND_BYTES and len(self._takers) < BATCHES_MAX

    def add(self, topic: TopicId, partition: int, batch: bytes, taker: Taker) -> None:
        self._appends.append((topic, partition, batch))
        self._takers.append(taker)
        self._size += len(batch)

    def body(self) -> bytes:
        """Of the DATA command."""
        appends = self._appends
        return encode_append(*appends[0]) if len(appends) == 1 else encode_data(appends)

    def applied(self, outcome: Outcome) -> None:
        for at, taker in enumerate(self._takers):
            taker.appended(outcome, at)
