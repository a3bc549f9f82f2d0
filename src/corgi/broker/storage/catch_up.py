"""Serving chosen values to a lagging peer, from memory or else from disk, with one reply per request.

A peer that is far behind is offered a snapshot if that is cheaper to send and apply than the individual values.
"""

from collections.abc import Callable

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId, Slot
from corgi.base.limits import MIB
from corgi.broker.links.links import Links
from corgi.broker.paxos_groups.values import Values
from corgi.core.paxos.messages import Learn, Learned

READS_MAX = 64  # requests with outstanding disk reads
ANSWER_BYTES = MIB  # per reply, unless a single value is larger


class CatchUp:
    """Answers Learn requests. If a reply does not cover the whole range, the peer asks for the rest."""

    def __init__(self, values: Values, network: Links, answer_bytes: int = ANSWER_BYTES) -> None:
        self.absent: Callable[[NodeId, GroupId, Slot], object] = lambda *_: None  # the slot is unavailable
        self.newer: Callable[[NodeId, GroupId, Slot], object] = lambda *_: None  # the peer prefers a snapshot
        self.nearer: Callable[[NodeId, GroupId, Slot], bool] = lambda *_: (
            False
        )  # the peer is far behind; returns whether it was offered a snapshot
        self._answer_bytes = min(answer_bytes, ANSWER_BYTES)
        self._values = values
        self._network = network
        self._reading: set[tuple[NodeId, GroupId]] = set()

    def on_learn(self, sender: NodeId, message: Learn, prefix: Slot) -> None:
        """Reply with the chosen values from ``message.first`` on. ``prefix`` is this node's chosen prefix."""
        group, first = message.group, message.first
        if message.lean:
            self.newer(sender, group, first)
        last = Slot(min(message.last, prefix))
        key = (sender, group)
        if last < first or first < 1 or key in self._reading or len(self._reading) >= READS_MAX:
            return
        if message.far and self.nearer(sender, group, first):
            return
        slots: list[Slot] = []
        size = 0
        while len(slots) <= last - first and size < self._answer_bytes:
            slot = Slot(first + len(slots))
            if not self._values.is_local(group, slot):
                break
            slots.append(slot)
            size += self._values.length(group, slot)
        if not slots:
            self.absent(sender, group, first)
            return
        self._reading.add(key)
        self._values.read_many(group, slots, lambda found: self._answer(key, first, prefix, found))

    def _answer(self, key: tuple[NodeId, GroupId], first: Slot, prefix: Slot, found: list[Buffer | CorgiError]) -> None:
        """Send the values before the first unreadable one. The peer asks another node for that one."""
        self._reading.discard(key)
        peer, group = key
        values: list[Buffer] = []
        for value in found:
            if isinstance(value, CorgiError):
                break
            values.append(value)
        if not values:
            self.absent(peer, group, first)
        else:
            lengths = tuple(len(value) for value in values)
            self._network.send(peer, Learned(group, first, lengths, prefix), b"".join(values))
