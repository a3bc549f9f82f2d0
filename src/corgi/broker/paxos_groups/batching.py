"""Merging of small batches into one command, with a separate result for each batch.

Most applications send one message per request. Batches that arrive in one event loop iteration for the same Paxos group
share a command, so its cost is paid once, here and when every node applies it.

Invariant: merging does not reorder. A command submitted after a batch is queued after it.
"""

from corgi.base.cluster.command import encode_append, encode_data
from corgi.base.ids import TopicId
from corgi.base.limits import KIB
from corgi.broker.service.host import AppendReceiver
from corgi.broker.service.scopes import Owner, Scopes
from corgi.core.state.outcomes import Outcome

COMMAND_BYTES = 64 * KIB
BATCHES_MAX = 128


class SharedCommand:
    """A command that is still collecting batches. All of them have the same timeout."""

    __slots__ = ("_appends", "_receivers", "_scopes", "_size", "deadline", "timeout_s")

    def __init__(self, timeout_s: float, deadline: float, scopes: Scopes) -> None:
        self._scopes = scopes
        self.timeout_s = timeout_s
        self.deadline = deadline
        self._appends: list[tuple[TopicId, int, bytes]] = []
        self._receivers: list[tuple[Owner, AppendReceiver]] = []
        self._size = 0

    def takes(self, timeout_s: float) -> bool:
        """Return whether another batch with this timeout can be added."""
        return timeout_s == self.timeout_s and self._size < COMMAND_BYTES and len(self._receivers) < BATCHES_MAX

    def add(self, topic: TopicId, partition: int, batch: bytes, receiver: AppendReceiver) -> None:
        self._appends.append((topic, partition, batch))
        self._receivers.append((self._scopes.current, receiver))
        self._size += len(batch)

    def body(self) -> bytes:
        """Encode the body of the DATA command."""
        appends = self._appends
        return encode_append(*appends[0]) if len(appends) == 1 else encode_data(appends)

    def applied(self, outcome: Outcome) -> None:
        """Pass the outcome to each receiver, in its own scope."""
        scopes = self._scopes
        outer = scopes.current
        for at, (owner, receiver) in enumerate(self._receivers):
            scopes.current = owner
            try:
                receiver.appended(outcome, at)
            except Exception as error:  # noqa: BLE001 - ``Scopes.call_as``, inlined
                scopes.failed(owner, error)
            finally:
                scopes.current = outer
