"""A simulator for hundreds of gossip members in virtual time.

Packets can be lost, delayed or blocked in one direction. Members can die, pause and restart. The members run production
code; only time, links and processes are simulated. The simulator knows the true state, so it can measure how long a
death takes to reach all members, and detect live members that are declared dead.
"""

from collections import Counter
from dataclasses import dataclass, field
from functools import partial

from corgi.base.cluster.gossip import Packet, Status
from corgi.base.ids import NodeId
from corgi.base.limits import HEARTBEAT_S
from corgi.core.gossip.membership import Membership
from corgi.core.gossip.probes import PROBE_S
from corgi.core.paxos.node_messages import Gossip
from corgi.lab.sim.world import WALL_AT_ZERO_MS, World
from corgi.wire.frame import encode_frame

HEADERS_BYTES = 52  # IPv4 and TCP headers, with timestamps
EXCUSED_S = 10.0  # how long a node may still be considered dead after a restart, partition or pause


@dataclass
class Links:
    """The packet loss probability and the delays (in seconds) of all links."""

    loss: float = 0.0
    delay_s: float = 0.000_5
    spike_chance: float = 0.01
    spike_s: float = 0.050


@dataclass
class Machine:
    """A computer that runs one member.

    ``slow_s`` is the maximum delay before it reads a packet that has arrived.
    """

    node: NodeId
    process: Membership | None = None
    excused_until: float = 0.0
    slow_s: float = 0.0
    wakes_at: float = 0.0  # paused until this time
    sent: Counter[int] = field(default_factory=Counter)  # bytes sent in each second


class GossipSimulator:
    """A cluster in which no members are neighbours. Links do not signal a death, so only silence reveals it."""

    def __init__(self, seed: int, count: int, links: Links | None = None) -> None:
        self.world = World(seed)
        self.links = links or Links()
        self.chance = self.world.stream("links")
        self.machines = {place: Machine(NodeId(place)) for place in range(1, count + 1)}
        self.blocked: set[tuple[int, int]] = set()
        self.false_deaths: list[tuple[float, NodeId, NodeId]] = []  # (time, observer, node declared dead)
        self.suspected = 0  # total number of suspicions raised
        self.died: dict[NodeId, float] = {}
        self.known_after: list[float] = []  # seconds until each death was known to all
        self._unaware: dict[NodeId, set[NodeId]] = {}
        self._starts = 0
        self._apart: set[tuple[int, int]] = set()  # pairs separated by a partition, until shortly after it heals
        self._apart_until = 0.0

    @property
    def now(self) -> float:
        return self.world.now

    def run(self, seconds: float) -> None:
        self.world.run(self.world.now + seconds)

    # ---- processes

    def start(self, *places: int) -> None:
        """Start processes and bring their links up."""
        for place in places or self.machines:
            machine = self.machines[place]
            self._starts += 1
            for other in self.running().values():
                other.reached(machine.node)
            chance = self.world.stream(f"place {place}, start {self._starts}")
            process = Membership(machine.node, chance, partial(self._carry, machine), partial(self._note, machine))
            process.set_members({NodeId(other) for other in self.machines if other != place})
            machine.process, machine.excused_until = process, self.now + EXCUSED_S
            self._unaware.pop(machine.node, None)
            first = self.now + PROBE_S * self.chance.random()
            self.world.at(first, self._advance, machine, process, first)

    def kill(self, *places: int) -> None:
        """Kill processes without notifying their peers."""
        for place in places:
            machine = self.machines[place]
            machine.process = None
            self.died[machine.node] = self.now
            self._unaware[machine.node] = {other.node for other in self.machines.values() if other.process is not None}
            for unaware in self._unaware.values():
                unaware.discard(machine.node)

    def pause(self, place: int, seconds: float) -> None:
        """Pause a process. Packets that arrive in the meantime are queued."""
        self.machines[place].wakes_at = self.now + seconds

    # ---- links

    def part(self, one: set[int], other: set[int]) -> None:
        """Partition two sets of members from each other."""
        self._apart = {(a, b) for a in one for b in other} | {(b, a) for a in one for b in other}
        self._apart_until = float("inf")
        self.blocked |= self._apart

    def heal(self) -> None:
        self.blocked -= self._apart
        self._apart_until = self.now + EXCUSED_S

    def _carry(self, source: Machine, to: NodeId, packet: Packet) -> None:
        frame = encode_frame(Gossip.TYPE, Gossip(packet, WALL_AT_ZERO_MS, 2**40, False), 0, 0)
        source.sent[int(self.now)] += len(frame) + HEADERS_BYTES
        links, chance, target = self.links, self.chance, self.machines[to]
        if (source.node, to) in self.blocked:
            return
        if links.loss and chance.random() < links.loss:
            return
        delay = links.delay_s * (0.5 + chance.random())
        if chance.random() < links.spike_chance:
            delay += links.spike_s * chance.random()
        if target.slow_s:
            delay += target.slow_s * chance.random()
        self.world.after(delay, self._receive, target, source.node, packet)

    def _receive(self, machine: Machine, sender: NodeId, packet: Packet) -> None:
        if machine.wakes_at > self.now:
            self.world.at(machine.wakes_at, self._receive, machine, sender, packet)
        elif machine.process is not None:
            machine.process.received(sender, packet, self.now)

    def _advance(self, machine: Machine, process: Membership, due: float) -> None:
        """Advance a member as a node does: at the first heartbeat after the probe is due."""
        if machine.process is not process:
            return
        if machine.wakes_at <= self.now:
            process.advance(self.now, process.rows)
        late = (HEARTBEAT_S + machine.slow_s) * self.chance.random()
        self.world.at(max(self.now, due + PROBE_S + late), self._advance, machine, process, due + PROBE_S)

    # ---- ground truth

    def _note(self, observer: Machine, node: NodeId, status: Status) -> None:
        self.suspected += status == Status.SUSPECT
        if status == Status.DEAD:
            subject = self.machines[node]
            if subject.process is None:
                self._aware(observer.node, node)
            elif self.now > subject.excused_until and not self._were_apart(observer, subject):
                self.false_deaths.append((self.now, observer.node, node))

    def _were_apart(self, one: Machine, other: Machine) -> bool:
        return self.now < self._apart_until and (one.node, other.node) in self._apart

    def _aware(self, observer: NodeId, dead: NodeId) -> None:
        unaware = self._unaware.get(dead)
        if unaware is not None:
            unaware.discard(observer)
            if not unaware:
                del self._unaware[dead]
                self.known_after.append(self.now - self.died[dead])

    def all_aware(self) -> bool:
        """Return whether every member knows of every death."""
        return not self._unaware

    def running(self) -> dict[NodeId, Membership]:
        return {machine.node: machine.process for machine in self.machines.values() if machine.process is not None}

    def disagreement(self) -> list[str]:
        """Describe each member whose view differs from the set of running members."""
        running = self.running()
        found = []
        for node, process in running.items():
            seen = {node} | {other for other, row in process.rows.items() if row.status < Status.DEAD}
            if seen != set(running):
                found.append(
                    f"{node} misses {sorted(set(running) - seen)}, and takes {sorted(seen - set(running))} for alive"
                )
        return found

    def agree_within(self, seconds: float, step: float = 0.25) -> float | None:
        """Run until all views match the running members. Return the elapsed time, or None on timeout."""
        began = self.now
        while self.disagreement():
            if self.now - began >= seconds:
                return None
            self.run(step)
        return self.now - began

    def bytes_per_s(self, first: int) -> tuple[float, int]:
        """Return the mean and the peak bytes per second that a member has sent since the second ``first``."""
        last = int(self.now)
        running = [machine for machine in self.machines.values() if machine.process is not None]
        sums = [sum(machine.sent[second] for second in range(first, last)) for machine in running]
        most = max(machine.sent[second] for machine in running for second in range(first, last))
        return sum(sums) / len(sums) / (last - first), most
