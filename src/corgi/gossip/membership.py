"""One member's view of who lives: packets and time come in, packets and verdicts go out.

It is told who the members are. It pings them in turn, the dead too, and passes on what it hears. Each packet proves
that its sender lives, and tells its receiver what is held against it: so what rumours missed is set right within a
round of pings, and both sides of a partition find each other again.

Invariant: of two rumours on a member the one with the higher incarnation holds, then the one with the higher status;
only the member itself raises its incarnation.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from math import ceil, log2
from typing import NamedTuple

from corgi.base.gossip import INCARNATION_MAX, NOBODY, Kind, Packet, Rumour, Status
from corgi.base.ids import NodeId
from corgi.base.ports import Random
from corgi.gossip.probes import FAIL_S, PROBE_S, Probes, Step
from corgi.gossip.rumours import Rumours
from corgi.gossip.suspicions import Suspicions

HELPERS = 3  # that are asked to ping whoever does not answer
EXAMINERS = 2  # members that look into an accusation at once: so the innocent and the dead are told apart soon
ERRANDS_MAX = 100  # pings for others that wait for their answers
PUSHED = 2  # members that a rumour is passed on to at once
REPEATS = 2.0  # of a rumour, for each doubling of the members


class Row(NamedTuple):
    """What is known of one member."""

    incarnation: int
    status: Status


class Errand(NamedTuple):
    """A ping for somebody else, who gets the answer under his own number."""

    asker: NodeId
    number: int
    until: float


class Membership:
    """Everything that one node knows of the others by gossip. Times are its monotonic seconds."""

    def __init__(
        self,
        me: NodeId,
        chance: Random,
        send: Callable[[NodeId, Packet], None],
        changed: Callable[[NodeId, Status], None],
    ) -> None:
        """``changed`` is told what holds of a member from now on."""
        self.me = me
        self.incarnation = 0
        self.rows: dict[NodeId, Row] = {}
        self._chance = chance
        self._transmit = send
        self._changed = changed
        self._living: list[NodeId] = []  # suspects too
        self._rumours = Rumours()
        self._probes = Probes(chance)
        self._suspicions = Suspicions()
        self._errands: dict[int, Errand] = {}
        self._due = self._heard_at = 0.0
        self._pushing = False

    def consist_of(self, others: Collection[NodeId]) -> None:
        """These are the other members. A new one counts as alive."""
        for node in [node for node in self.rows if node not in others]:
            self.reached(node)
            self._living.remove(node)
            del self.rows[node]
        for node in others:
            if node not in self.rows:
                self.rows[node] = Row(0, Status.ALIVE)
                self._living.append(node)

    def reached(self, node: NodeId) -> None:
        """The member has shown in another way that it lives: drop what is held against it here."""
        if node in self.rows:
            self._probes.cancel(node)
            self._rumours.drop(node)
            self._put(node, Row(self.rows[node].incarnation, Status.ALIVE))

    def received(self, sender: NodeId, packet: Packet, now: float) -> None:
        """Take a packet. Who counts as dead is heard on this member alone: it may hear nobody, and accuse all."""
        self._heard_at = now
        row = self.rows.get(sender)
        if row is not None and packet.incarnation > row.incarnation:
            self._put(sender, Row(packet.incarnation, Status.ALIVE))
            if row.status != Status.ALIVE:
                self._spread(Rumour(sender, packet.incarnation, Status.ALIVE, sender))
        for rumour in packet.rumours:
            if rumour.node == self.me:
                self._deny(rumour)
            elif rumour.node in self.rows and self._lives(sender):
                self._hear(self._weighed(rumour), now)
        self._answer(sender, packet, now)
        self._push()

    def advance(self, now: float, targets: Collection[NodeId]) -> None:
        """Do what is due; ``targets`` are pinged in turn. To be called every PROBE_S at least: if it is much later,
        what was not heard meanwhile proves nothing."""
        late = now - self._due
        if late < 0:
            return
        if late > PROBE_S:
            self._probes.stood_still(late)
            self._suspicions.stood_still(late)
            self._due = now
        self._due += PROBE_S
        self._rumours.earn(PROBE_S)
        self._probe(now, targets)
        for node, incarnation in self._suspicions.expired(now, self._count()):
            self._hear(Rumour(node, incarnation, Status.DEAD, self.me), now)
        self._push()
        if self._errands:
            self._errands = {number: errand for number, errand in self._errands.items() if errand.until > now}

    # ---- rumours

    def _weighed(self, rumour: Rumour) -> Rumour:
        """The death of somebody whom nobody has accused here may be a partition's, which has healed: it is taken for a
        suspicion. All who say so count as one accuser, in the name of the accused."""
        node = rumour.node
        if rumour.status != Status.DEAD or not self._lives(node) or self._suspicions.accusers(node) - {node}:
            return rumour
        return Rumour(node, rumour.incarnation, Status.SUSPECT, node)

    def _hear(self, rumour: Rumour, now: float) -> None:
        """Take a rumour on another member, and pass it on if it is new."""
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
            self._probes.next(node)  # if it lives after all, it need not wait for a round to hear of this
        self._changed(node, row.status)

    def _deny(self, rumour: Rumour) -> None:
        if rumour.status != Status.ALIVE and rumour.incarnation >= self.incarnation:
            self.incarnation = min(rumour.incarnation + 1, INCARNATION_MAX)
            self._probes.doubted()
            self._spread(Rumour(self.me, self.incarnation, Status.ALIVE, self.me))

    def _spread(self, rumour: Rumour) -> None:
        self._rumours.put(rumour, ceil(REPEATS * log2(self._count() + 1)))
        self._pushing = True

    def _push(self) -> None:
        """Do not let a rumour wait for the next ping: so it is everywhere within a few trips."""
        if self._pushing and self._rumours.free:
            for node in self._some(PUSHED):
                self._send(node, Kind.NEWS)
        self._pushing = False

    # ---- pings

    def _answer(self, sender: NodeId, packet: Packet, now: float) -> None:
        if packet.kind == Kind.PING:
            self._send(sender, Kind.ACK, packet.number)
        elif packet.kind == Kind.ACK:
            errand = self._errands.pop(packet.number, None)
            if errand is not None:
                self._send(errand.asker, Kind.ACK, errand.number)
            else:
                self._probes.answered(packet.number)
        elif packet.kind == Kind.PING_FOR and self._lives(packet.target) and len(self._errands) < ERRANDS_MAX:
            number = self._chance.getrandbits(32)
            self._errands[number] = Errand(sender, packet.number, now + FAIL_S)
            self._send(packet.target, Kind.PING, number)

    def _probe(self, now: float, targets: Collection[NodeId]) -> None:
        target = self._probes.turn(targets)
        if target is not None and target in self.rows:
            self._send(target, Kind.PING, self._probes.start(target, now))
        for number, target, step in self._probes.overdue(now, self._heard_at):
            if not self._lives(target):
                continue
            if step is Step.ACCUSE:
                self._hear(Rumour(target, self.rows[target].incarnation, Status.SUSPECT, self.me), now)
                self._send(target, Kind.PING)
                continue
            self._send(target, Kind.PING, number)
            for helper in [node for node in self._some(HELPERS + 1) if node != target][:HELPERS]:
                self._send(helper, Kind.PING_FOR, number, target)
        for suspect in self._suspicions.doubtful(now, self._count()):
            if self._rumours.free:
                self._send(suspect, Kind.PING)

    def _send(self, node: NodeId, kind: Kind, number: int = 0, target: NodeId = NOBODY) -> None:
        """Who is suspected or counts as dead is told so, and can deny it (Lifeguard, "buddy system")."""
        row = self.rows.get(node)
        held = () if row is None or row.status == Status.ALIVE else (Rumour(node, *row, self.me),)
        self._transmit(node, Packet(kind, self.incarnation, number, target, self._rumours.pick(*held)))

    # ---- members

    def _lives(self, node: NodeId) -> bool:
        row = self.rows.get(node)
        return row is not None and row.status != Status.DEAD

    def _count(self) -> int:
        return len(self._living) + 1

    def _some(self, count: int) -> list[NodeId]:
        """So many living members by chance, or as many as there are."""
        living = self._living
        if len(living) <= count:
            return list(living)
        found: dict[NodeId, None] = {}
        while len(found) < count:
            found[living[int(self._chance.random() * len(living))]] = None
        return list(found)
