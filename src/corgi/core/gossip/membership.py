"""One member's view of which members are alive. Takes packets and time; emits packets and status changes.

The member list is supplied by the caller. All members, including dead ones, are pinged round-robin, and rumours are
passed on. Each packet proves that its sender is alive and notifies the receiver of any suspicion against it. Missed
rumours are therefore corrected within one round of pings, and the two sides of a partition find each other again.

Invariant: of two rumours about a member, the higher incarnation wins, then the higher status. Only the member itself
raises its incarnation.
"""

from collections.abc import Callable, Collection
from math import ceil, log2
from typing import NamedTuple

from corgi.base.cluster.gossip import INCARNATION_MAX, NOBODY, Kind, Packet, Rumour, Status
from corgi.base.ids import NodeId
from corgi.base.ports import Random
from corgi.core.gossip.probes import FAIL_S, PROBE_S, Probes, Step
from corgi.core.gossip.rumours import Rumours
from corgi.core.gossip.suspicions import Suspicions

HELPERS = 3  # members asked to ping an unresponsive target indirectly
EXAMINERS = 2  # expected number of members that probe a new suspect at once, to confirm or clear it quickly
INDIRECT_PINGS_MAX = 100  # pending indirect pings on behalf of other members
PUSHED = 2  # members that a new rumour is sent to immediately
REPEATS = 2.0  # transmissions of a rumour per doubling of the cluster size


class Row(NamedTuple):
    """The known state of one member."""

    incarnation: int
    status: Status


class IndirectPing(NamedTuple):
    """An indirect ping on behalf of ``asker``, which receives the ACK under its own ``number``."""

    asker: NodeId
    number: int
    until: float


class Membership:
    """One node's gossip state. Times are its monotonic seconds."""

    def __init__(
        self,
        me: NodeId,
        chance: Random,
        send: Callable[[NodeId, Packet], None],
        changed: Callable[[NodeId, Status], None],
    ) -> None:
        """``changed`` is called with a member's new status."""
        self.me = me
        self.incarnation = 0
        self.rows: dict[NodeId, Row] = {}
        self._chance = chance
        self._transmit = send
        self._changed = changed
        self._living: list[NodeId] = []  # includes suspects
        self._rumours = Rumours()
        self._probes = Probes(chance)
        self._suspicions = Suspicions()
        self._indirect_pings: dict[int, IndirectPing] = {}
        self._due = self._heard_at = 0.0
        self._pushing = False

    def set_members(self, others: Collection[NodeId]) -> None:
        """Set the list of other members. New members start as alive."""
        for node in [node for node in self.rows if node not in others]:
            self.reached(node)
            self._living.remove(node)
            del self.rows[node]
        for node in others:
            if node not in self.rows:
                self.rows[node] = Row(0, Status.ALIVE)
                self._living.append(node)

    def reached(self, node: NodeId) -> None:
        """Mark a member as alive on evidence from outside gossip, and drop local suspicions of it."""
        if node in self.rows:
            self._probes.cancel(node)
            self._rumours.drop(node)
            self._put(node, Row(self.rows[node].incarnation, Status.ALIVE))

    def received(self, sender: NodeId, packet: Packet, now: float) -> None:
        """Process a packet.

        From a sender considered dead, only rumours about this node are used: it may be unable to receive, and suspect
        everyone.
        """
        self._heard_at = now
        row = self.rows.get(sender)
        if row is not None and packet.incarnation > row.incarnation:
            self._put(sender, Row(packet.incarnation, Status.ALIVE))
            if row.status != Status.ALIVE:
                self._spread(Rumour(sender, packet.incarnation, Status.ALIVE, sender))
        for rumour in packet.rumours:
            if rumour.node == self.me:
                self._refute(rumour)
            elif rumour.node in self.rows and self._lives(sender):
                self._apply_rumour(self._downgrade(rumour), now)
        self._answer(sender, packet, now)
        self._push()

    def advance(self, now: float, targets: Collection[NodeId]) -> None:
        """Run due timers, pinging ``targets`` round-robin.

        Call at least every PROBE_S. After a much longer gap the deadlines are extended, since the silence proves
        nothing.
        """
        late = now - self._due
        if late < 0:
            return
        if late > PROBE_S:
            self._probes.extend_after_stall(late)
            self._suspicions.extend_after_stall(late)
            self._due = now
        self._due += PROBE_S
        self._rumours.earn(PROBE_S)
        self._probe(now, targets)
        for node, incarnation in self._suspicions.expired(now, self._count()):
            self._apply_rumour(Rumour(node, incarnation, Status.DEAD, self.me), now)
        self._push()
        if self._indirect_pings:
            self._indirect_pings = {
                number: indirect for number, indirect in self._indirect_pings.items() if indirect.until > now
            }

    # ---- rumours

    def _downgrade(self, rumour: Rumour) -> Rumour:
        """Downgrade a death rumour to a suspicion unless the member is already accused here.

        The rumour may stem from a partition that has healed. All such rumours count as one accuser, under the suspect's
        id.
        """
        node = rumour.node
        if rumour.status != Status.DEAD or not self._lives(node) or self._suspicions.accusers(node) - {node}:
            return rumour
        return Rumour(node, rumour.incarnation, Status.SUSPECT, node)

    def _apply_rumour(self, rumour: Rumour, now: float) -> None:
        """Apply a rumour about another member, and spread it if it is new."""
        node, said = rumour.node, Row(rumour.incarnation, rumour.status)
        news = said > self.rows[node]
        if news:
            self._put(node, said)
        if said.status == Status.SUSPECT and said == self.rows[node]:
            news = self._suspicions.accused(node, said.incarnation, rumour.by, now)
            if news and self._chance.random() * self._count() < EXAMINERS:
                self._probes.next(node)
        if news:
            self._spread(rumour)

    def _put(self, node: NodeId, row: Row) -> None:
        before, self.rows[node] = self.rows[node].status, row
        if row.status == before:
            return
        for accuser in self._suspicions.over(node):
            self._rumours.drop(node, accuser)
        if before == Status.DEAD:
            self._living.append(node)
            self._probes.cancel(node)
        elif row.status == Status.DEAD:
            self._living.remove(node)
            self._probes.next(node)  # if it is alive after all, notify it now instead of in the next round
        self._changed(node, row.status)

    def _refute(self, rumour: Rumour) -> None:
        if rumour.status != Status.ALIVE and rumour.incarnation >= self.incarnation:
            self.incarnation = min(rumour.incarnation + 1, INCARNATION_MAX)
            self._probes.lower_health()
            self._spread(Rumour(self.me, self.incarnation, Status.ALIVE, self.me))

    def _spread(self, rumour: Rumour) -> None:
        self._rumours.put(rumour, ceil(REPEATS * log2(self._count() + 1)))
        self._pushing = True

    def _push(self) -> None:
        """Send new rumours now instead of with the next ping, so that they spread within a few round trips."""
        if self._pushing and self._rumours.free:
            for node in self._some(PUSHED):
                self._send(node, Kind.NEWS)
        self._pushing = False

    # ---- pings

    def _answer(self, sender: NodeId, packet: Packet, now: float) -> None:
        if packet.kind == Kind.PING:
            self._send(sender, Kind.ACK, packet.number)
        elif packet.kind == Kind.ACK:
            indirect = self._indirect_pings.pop(packet.number, None)
            if indirect is not None:
                self._send(indirect.asker, Kind.ACK, indirect.number)
            else:
                self._probes.answered(packet.number)
        elif (
            packet.kind == Kind.PING_FOR
            and self._lives(packet.target)
            and len(self._indirect_pings) < INDIRECT_PINGS_MAX
        ):
            number = self._chance.getrandbits(32)
            self._indirect_pings[number] = IndirectPing(sender, packet.number, now + FAIL_S)
            self._send(packet.target, Kind.PING, number)

    def _probe(self, now: float, targets: Collection[NodeId]) -> None:
        target = self._probes.turn(targets)
        if target is not None and target in self.rows:
            self._send(target, Kind.PING, self._probes.start(target, now))
        for number, target, step in self._probes.overdue(now, self._heard_at):
            if not self._lives(target):
                continue
            if step is Step.ACCUSE:
                self._apply_rumour(Rumour(target, self.rows[target].incarnation, Status.SUSPECT, self.me), now)
                self._send(target, Kind.PING)
                continue
            self._send(target, Kind.PING, number)
            for helper in [node for node in self._some(HELPERS + 1) if node != target][:HELPERS]:
                self._send(helper, Kind.PING_FOR, number, target)
        for suspect in self._suspicions.doubtful(now, self._count()):
            if self._rumours.free:
                self._send(suspect, Kind.PING)

    def _send(self, node: NodeId, kind: Kind, number: int = 0, target: NodeId = NOBODY) -> None:
        """Send a packet. A suspected or dead receiver is notified so that it can refute (Lifeguard's buddy system)."""
        row = self.rows.get(node)
        suspicion = () if row is None or row.status == Status.ALIVE else (Rumour(node, *row, self.me),)
        self._transmit(node, Packet(kind, self.incarnation, number, target, self._rumours.pick(*suspicion)))

    # ---- members

    def _lives(self, node: NodeId) -> bool:
        row = self.rows.get(node)
        return row is not None and row.status != Status.DEAD

    def _count(self) -> int:
        return len(self._living) + 1

    def _some(self, count: int) -> list[NodeId]:
        """Return up to ``count`` random live members."""
        living = self._living
        if len(living) <= count:
            return list(living)
        found: dict[NodeId, None] = {}
        while len(found) < count:
            found[living[int(self._chance.random() * len(living))]] = None
        return list(found)
