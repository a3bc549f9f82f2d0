"""Fault injection by swarm testing: each seed enables only some kinds, so that rare pairs occur together.

Each fault schedules its own end, and ``heal`` ends all of them. At most one disk is lost at a time, and never while
another node is absent, because no protocol survives the permanent loss of a majority.
"""

from collections.abc import Callable
from functools import partial
from itertools import combinations, permutations

from corgi.base.cluster.command import CommandKind
from corgi.base.ids import GroupId, NodeId
from corgi.lab.sim.clients.sessions import Connections
from corgi.lab.sim.clock_faults import ClockFaults
from corgi.lab.sim.cluster import Cluster, Image
from corgi.lab.sim.damage import Damage
from corgi.lab.sim.deposing import Deposing
from corgi.lab.sim.empty_starts import EmptyStarts
from corgi.lab.sim.limping import CAUSES, Limp
from corgi.lab.sim.network import Trouble
from corgi.lab.sim.observer import Observer
from corgi.lab.sim.process import Process

KINDS = (
    "kill", "kill-in-flight", "mumble", "power", "power-all", "pause", "stall", "stop",
    "isolate", "split", "one-way", "bridge", "chain", "ring", "cut", "depose", "hand-over",
    "slow-link", "lossy-link", "doubling-link", "shuffling-link",
    "slow-disk", "stuck-disk", "full-disk", "failed-sync", "clock-jump", "client-cut", "hide",
    "wipe", "bit-flip", "header-flip", "lost-segment", "old-disk", "outvote", "empty-start",
    "boot-clock", "suspend", "limp",
)  # fmt: skip
RARE = frozenset(
    {
        "power-all",
        "wipe",
        "bit-flip",
        "header-flip",
        "lost-segment",
        "old-disk",
        "stop",
        "clock-jump",
        "failed-sync",
        "empty-start",
    }
)
COMMON_CHANCE, RARE_CHANCE = 0.35, 0.2
# Kinds that are enabled by a stream of their own, so that adding one does not change the other faults of a seed.
SEPARATE_CHANCES = {"outvote": 0.1, "boot-clock": 0.15, "suspend": 0.15, "limp": 0.1}
CLOCK_KINDS = ("clock-jump", "boot-clock", "suspend")
LATE_SHARE, LAST_SHARE = 5 / 8, 5 / 6  # of the fault phase; a fault is forced if none has happened by then
ALONE_S = 2.0  # the longest fault in a single-node cluster
SETTLE_S = 4.0  # fault-free time for a node to recover from a lost disk
OUTVOTED_S = 1.5  # how long a leader is partitioned, so that the others decide its slots
LIMP_S = 4.0  # the shortest time for which a node stays half broken
ALL_FULL_SHARE = 0.3  # of the full-disk faults affect every node


class Faults:
    """Injects faults until ``heal`` is called, drawing from its own random stream."""

    def __init__(
        self, cluster: Cluster, connections: Connections, *, only: tuple[str, ...] | None = None, until: float
    ) -> None:
        self.cluster = cluster
        self.connections = connections
        self.world = cluster.world
        self.chance = self.world.stream("faults")
        enabled = tuple(
            kind
            for kind in KINDS
            if kind not in SEPARATE_CHANCES and self.chance.random() < (RARE_CHANCE if kind in RARE else COMMON_CHANCE)
        )
        enabled += tuple(kind for kind, share in SEPARATE_CHANCES.items() if self.world.stream(kind).random() < share)
        self.enabled = only if only is not None else enabled or ("kill",)
        self.pace = self.chance.choice((0.4, 0.8, 1.5, 3.0))  # mean seconds between faults
        self.length = self.chance.choice((0.3, 1.0, 3.0))  # mean duration of a fault (s)
        self.injected = 0
        self.log: list[tuple[float, str]] = []  # when each fault was injected, and its kind
        self.observer = Observer(cluster)
        self.clocks = ClockFaults(cluster, self.observer, self._later)
        self.damage = Damage(cluster, self.chance)
        self._deposing = Deposing(cluster, connections, self.chance, self._later)
        self._limping: Limp | None = None
        self._until = until
        self.healed = False
        self._late_s, self._last_s = until * LATE_SHARE, until * LAST_SHARE
        self._quiet_until = 0.0
        cluster.on_exit.append(self._restart_stopped)
        self._image: tuple[NodeId, Image] | None = None
        self._inject: dict[str, Callable[[], bool]]
        self._inject = {kind: getattr(self, "_" + kind.replace("-", "_")) for kind in KINDS}

    def start(self, at: float) -> None:
        self.world.note("faults", f"enabled {' '.join(self.enabled)}")
        self.observer.start()
        self.world.at(at, self._next)
        self.world.at(self._last_s, self._at_least_one)

    def _at_least_one(self) -> None:
        """Force a fault if there has been none, because such a run proves nothing."""
        if not self.injected:
            self.inject("kill")

    def heal(self) -> None:
        """End every fault and start every node."""
        self.healed = True
        self.cluster.on_turn = None
        self.world.note("faults", "heal")
        self._end_limp()
        self.clocks.heal()
        self.cluster.network.slow.clear()
        self.cluster.network.loss.clear()
        self.cluster.network.trouble.clear()
        self.cluster.network.unblock_all()
        self.connections.unreachable.clear()
        for node in self.cluster.members:
            self.cluster.resume(node)
            disk = self.cluster.computers[node].disk
            disk.slow = disk.stuck_until = 0.0
            disk.on_write = None
            disk.full = disk.fails_next_sync = False
            self.cluster.computers[node].dead = False  # not replaced in time: a new machine rejoins with its id
            self.cluster.start(node)

    def _restart_stopped(self, process: Process) -> None:
        """Restart a node whose graceful stop finished only after healing."""
        if self.healed:
            self.world.after(0.1, self.cluster.start, process.id)

    def _next(self) -> None:
        if self.healed or not self.enabled:
            return
        self.world.after(self.chance.expovariate(1.0) * self.pace, self._next)
        if self.world.now < self._quiet_until:
            return
        kind = self.chance.choice(self.enabled)
        if not self.injected and self.world.now > self._late_s:
            kind = "kill"  # the enabled faults do not apply to this cluster
        self.inject(kind)

    def inject(self, kind: str) -> None:
        """Inject a fault of this kind now, if it applies to the cluster."""
        if self._inject[kind]():
            self.injected += 1
            self.cluster.count(f"fault {kind}")
            self.log.append((self.world.now, kind))
            if kind != "clock-jump":
                self.observer.disturbed()

    def wipe(self, node: NodeId) -> bool:
        """Erase a node's disk and restart it, unless that could lose a majority. Return whether it did."""
        if not self._calm():
            return False
        self._lose(node, lambda: self.cluster.wipe(node))
        return True

    # ---- helpers

    def _lasting(self) -> float:
        """Draw a fault's duration (s). It is short for a single node, since nothing is tested while that is down."""
        seconds = 0.02 + self.chance.expovariate(1.0) * self.length
        return seconds if len(self.cluster.members) > 1 else min(seconds, ALONE_S)

    def _later(self, delay: float, call: Callable[..., object], *arguments: object) -> None:
        def unless_healed() -> None:
            if not self.healed:
                call(*arguments)

        self.world.after(delay, unless_healed)

    def _any_up(self) -> NodeId | None:
        up = self.cluster.up()
        return self.chance.choice(up) if up else None

    # ---- processes

    def _leader(self) -> NodeId | None:
        """Choose a running node, usually one that leads a Paxos group."""
        up = self.cluster.up()
        leaders = [
            node
            for node in up
            if (process := self.cluster.process_of(node)) is not None
            and any(g.replica.leading for g in process.node.groups)
        ]
        return self.chance.choice(leaders) if leaders and self.chance.random() < 0.6 else self._any_up()

    def _kill(self) -> bool:
        node = self._leader()
        if node is None:
            return False
        self.cluster.kill(node)
        self._later(self._lasting(), self.cluster.start, node)
        return True

    def _kill_in_flight(self) -> bool:
        """Kill the next leader that has several slots in flight, which may leave gaps."""

        def trap(process: Process) -> None:
            flights = (len(group.replica.tenure.flights) for group in process.node.groups if group.replica.tenure)
            if max(flights, default=0) > 1:
                self.cluster.on_turn = None
                self._later(self.chance.random() * 0.001, self._kill_again, process.id)

        self.cluster.on_turn = trap
        return True

    def _mumble(self) -> bool:
        """Drop half of a leader's messages briefly, and kill it before it retransmits them, which leaves gaps."""
        node = self._leader()
        if node is None or not self.cluster.network.options.datagrams:
            return False
        self.cluster.network.loss[node] = 0.5
        self._later(0.02 + self.chance.random() * 0.08, self._fall_silent, node)
        return True

    def _fall_silent(self, node: NodeId) -> None:
        self.cluster.network.loss.pop(node, None)
        self._kill_again(node)

    def _kill_again(self, node: NodeId) -> None:
        self.cluster.kill(node)
        self._later(self._lasting(), self.cluster.start, node)

    def _power(self) -> bool:
        """Cut a node's power, usually during a write that can be torn."""
        node = self._leader()
        if node is None:
            return False
        if self.chance.random() < 0.3:
            self._power_off(node)
        else:
            self.cluster.computers[node].disk.on_write = lambda done: self._power_off_before(node, done)
        return True

    def _power_off_before(self, node: NodeId, done: float) -> None:
        self._later(self.chance.random() * (done - self.world.now), self._power_off, node)

    def _power_off(self, node: NodeId) -> None:
        self.cluster.kill(node, power=True)
        self._later(self._lasting(), self.cluster.start, node)

    def _power_all(self) -> bool:
        for node in self.cluster.members:
            self.cluster.kill(node, power=True)
            self._later(self._lasting(), self.cluster.start, node)
        return True

    def _pause(self) -> bool:
        node = self._leader()
        if node is None:
            return False
        self.cluster.pause(node)
        self._later(self._lasting(), self.cluster.resume, node)
        return True

    def _stall(self) -> bool:
        """Stall a node's event loop for about as long as its peers take to suspect it."""
        node = self._leader()
        if node is None:
            return False
        self.cluster.pause(node)
        self._later(0.2 + self.chance.random() * 0.2, self.cluster.resume, node)
        return True

    def _stop(self) -> bool:
        node = self._any_up()
        if node is None:
            return False
        self.cluster.stop(node)
        self._later(1.0 + self._lasting(), self.cluster.start, node)
        return True

    def _limp(self) -> bool:
        """Leave one node half broken, for longer than the liveness check allows."""
        node = self._leader()
        if node is None or self._limping is not None or len(self.cluster.members) < 3:
            return False
        until = min(self.world.now + LIMP_S + self._lasting(), self._until)
        self._limping = Limp(self.cluster, node, self.chance.choice(list(CAUSES)), self.chance, until=until)
        self._limping.begin()
        self._later(until - self.world.now, self._end_limp)
        return True

    def _end_limp(self) -> None:
        if self._limping is not None:
            self._limping.end()
            self._limping = None

    # ---- links

    def _block(self, ways: list[tuple[NodeId, NodeId]]) -> bool:
        reset = self.chance.random() < 0.3
        for source, target in ways:
            self.cluster.network.block(source, target, reset=reset)
        self.world.note("faults", f"block {' '.join(f'{a}>{b}' for a, b in ways)}{' with reset' if reset else ''}")
        self._later(self._lasting(), self._unblock, ways)
        return bool(ways)

    def _unblock(self, ways: list[tuple[NodeId, NodeId]]) -> None:
        self.world.note("faults", f"unblock {' '.join(f'{a}>{b}' for a, b in ways)}")
        for source, target in ways:
            self.cluster.network.unblock(source, target)

    def _between(self, one: list[NodeId], other: list[NodeId]) -> list[tuple[NodeId, NodeId]]:
        return [way for a in one for b in other if a != b for way in ((a, b), (b, a))]

    def _isolate(self) -> bool:
        node = self._leader() or self.cluster.members[0]
        return self._block(self._between([node], list(self.cluster.members)))

    def _depose(self) -> bool:
        return self._deposing.depose()

    def _hand_over(self) -> bool:
        return self._deposing.hand_over()

    def _split(self) -> bool:
        members = list(self.cluster.members)
        self.chance.shuffle(members)
        at = self.chance.randrange(1, len(members)) if len(members) > 1 else 1
        return self._block(self._between(members[:at], members[at:]))

    def _one_way(self) -> bool:
        if len(self.cluster.members) < 2:
            return False
        source, target = self.chance.sample(self.cluster.members, 2)
        return self._block([(source, target)])

    def _bridge(self) -> bool:
        """Split the nodes into two sides that are connected through one node only."""
        members = list(self.cluster.members)
        self.chance.shuffle(members)
        sides = members[1:]
        half = len(sides) // 2
        return self._block(self._between(sides[:half], sides[half:])) if half else False

    def _chain(self) -> bool:
        """Arrange the nodes in a line in which each reaches only its neighbours."""
        members = list(self.cluster.members)
        self.chance.shuffle(members)
        far = [(a, b) for (i, a), (j, b) in combinations(enumerate(members), 2) if j - i > 1]
        return self._block([way for a, b in far for way in ((a, b), (b, a))])

    def _ring(self) -> bool:
        """Arrange the nodes in a ring in which each reaches both neighbours, or only the next one."""
        members = list(self.cluster.members)
        if len(members) < 3:
            return False
        self.chance.shuffle(members)
        steps = (1,) if len(members) == 3 or self.chance.random() < 0.5 else (1, len(members) - 1)
        ways = [(a, b) for (i, a), (j, b) in permutations(enumerate(members), 2) if (j - i) % len(members) not in steps]
        return self._block(ways)

    def _cut(self) -> bool:
        if len(self.cluster.members) < 2:
            return False
        one, other = self.chance.sample(self.cluster.members, 2)
        self.cluster.network.cut(one, other)
        return True

    def _slow_link(self) -> bool:
        node = self.chance.choice(self.cluster.members)
        self.cluster.network.slow[node] = self.chance.choice((0.005, 0.03, 0.12, 0.4))
        self._later(self._lasting(), self.cluster.network.slow.pop, node, None)
        return True

    def _lossy_link(self) -> bool:
        return self._trouble(Trouble(drop=self.chance.choice((0.02, 0.2, 0.6))))

    def _doubling_link(self) -> bool:
        return self._trouble(Trouble(duplicate=self.chance.choice((0.1, 0.9))))

    def _shuffling_link(self) -> bool:
        return self._trouble(Trouble(overtake=self.chance.choice((0.05, 0.5))))

    def _trouble(self, trouble: Trouble) -> bool:
        """Impair one direction between two nodes, or all outgoing links of one node."""
        if len(self.cluster.members) < 2:
            return False
        source, target = self.chance.sample(self.cluster.members, 2)
        every = self.chance.random() < 0.3
        for way in [(source, other) for other in self.cluster.members if other == target or every]:
            self.cluster.network.trouble[way] = trouble
            self._later(self._lasting(), self.cluster.network.trouble.pop, way, None)
        self.world.note("faults", f"{trouble} from {source} to {'all' if every else target}")
        return True

    # ---- disks and clocks

    def _slow_disk(self) -> bool:
        disk = self.cluster.computers[self.chance.choice(self.cluster.members)].disk
        disk.slow = self.chance.choice((0.005, 0.03, 0.15))
        self._later(self._lasting(), setattr, disk, "slow", 0.0)
        return True

    def _stuck_disk(self) -> bool:
        node = self._leader()
        if node is None:
            return False
        disk = self.cluster.computers[node].disk
        disk.stuck_until = min(self.world.now + self._lasting(), self._until)  # ``heal`` cannot end a sync early
        return True

    def _full_disk(self) -> bool:
        """Leave no space for another segment, for long enough that one is needed. Sometimes this affects all disks."""
        one, share = self.chance.choice(self.cluster.members), self.chance.random()
        for node in self.cluster.members if share < ALL_FULL_SHARE else (one,):
            disk = self.cluster.computers[node].disk
            disk.full = True
            self._later(2.0 + share * 6.0, setattr, disk, "full", False)
        return True

    def _failed_sync(self) -> bool:
        """Fail the next sync, which stops the node, and restart it. A power loss may come before or after that."""
        node = self._leader()
        if node is None:
            return False
        self.cluster.computers[node].disk.fails_next_sync = True
        self._later(0.1 + self._lasting(), self.cluster.start, node)
        if self.chance.random() < 0.5:
            self._later(0.1 + self._lasting(), self._power_off, node)
        return True

    def _clock_jump(self) -> bool:
        return self.clocks.step()

    def _boot_clock(self) -> bool:
        return self.clocks.boot_wrong()

    def _suspend(self) -> bool:
        return self.clocks.suspend()

    # ---- clients

    def _client_cut(self) -> bool:
        self.connections.cut(self.chance.choice(self.cluster.members))
        return True

    def _hide(self) -> bool:
        """Make a node unreachable for clients but not for its peers."""
        node = self.chance.choice(self.cluster.members)
        self.connections.unreachable.add(node)
        self.connections.cut(node)
        self._later(self._lasting(), self.connections.unreachable.discard, node)
        return True

    # ---- lost disks

    def _calm(self) -> bool:
        """Return whether every node votes and no link is blocked, so that one disk may be lost."""
        return (
            not self.cluster.network.blocked
            and self._limping is None
            and len(self.cluster.members) > 2
            and all(self.cluster.trusted(node) for node in self.cluster.members)
            and self.damage.clean
        )

    def _lose(self, node: NodeId, how: Callable[[], object]) -> None:
        self.cluster.kill(node)
        how()
        self._quiet_until = self.world.now + SETTLE_S
        self._later(0.02 + self.chance.random() * 0.5, self.cluster.start, node)

    def _wipe(self) -> bool:
        if not self._calm():
            return False
        node = self.chance.choice(self.cluster.members)
        self.wipe(node)
        if len(self.cluster.recorded().nodes) > 3 and self.chance.random() < 0.5:
            self.cluster.computers[node].dead = True
        return True

    def _empty_start(self) -> bool:
        """Start any set of nodes without their disks, with the flag of the shipped start commands."""
        if not self._calm() or self.cluster.sets_change or self.cluster.unplugged:
            return False
        members, seconds = self.cluster.members, 0.6 + min(self._lasting(), 1.0)
        count = self.chance.choice((len(members) // 2 + 1, self.chance.randint(1, len(members))))
        EmptyStarts(self.cluster, self.chance.sample(members, count), seconds)
        self._quiet_until = self.world.now + seconds + SETTLE_S
        return True

    def _bit_flip(self) -> bool:
        """Corrupt values, each on a minority of the nodes. It may go unnoticed for long, or all nodes restart at
        once."""
        how = self.chance.random()
        if how < 0.3:
            for node in self.cluster.members:
                self.cluster.kill(node, power=how < 0.1)
                self._later(self._lasting(), self.cluster.start, node)
        elif how < 0.6 and (victim := self._leader()) is not None:
            self.cluster.kill(victim)
            self._later(self._lasting(), self.cluster.start, victim)
        flipped = self.damage.flip_values(1 + self.chance.randrange(8), newest=how < 0.3)
        self.cluster.count("flipped_values", flipped)
        return flipped > 0 or how < 0.3

    def _outvote(self) -> bool:
        """Make a node repair a damaged value while its only reachable peer holds a vote that lost.

        1. A partitioned leader receives a command in each group, and votes for values that no other node sees.
        2. The others choose different values in those slots.
        3. One chosen value is corrupted on one disk.
        4. That node restarts and can reach only the old leader.
        """
        node = self._leader()
        process = self.cluster.process_of(node) if node is not None else None
        if node is None or process is None or not self._calm():
            return False
        led = [group.id for group in process.node.groups if group.replica.leading]
        if not led:
            return False
        ways = self._between([node], list(self.cluster.members))
        for source, target in ways:
            self.cluster.network.block(source, target)
        self._ask(node, led)
        if self.chance.random() < 0.5:  # so that their disks record the slots as chosen
            for other in self.cluster.members:
                if other != node:
                    self._later(0.8 * OUTVOTED_S, self._ask, other, led)
        self._quiet_until = self.world.now + OUTVOTED_S + SETTLE_S
        self._later(OUTVOTED_S, self._outvoted, node, ways)
        return True

    def _ask(self, node: NodeId, groups: list[GroupId]) -> None:
        """Submit a command that changes nothing to each of the groups."""
        process = self.cluster.process_of(node)
        if process is None:
            return
        submit = partial(process.node.submit, kind=CommandKind.BARRIER, body=b"", timeout_s=OUTVOTED_S)
        for group in groups:
            process.call(partial(submit, group, done=lambda _: None))

    def _outvoted(self, node: NodeId, ways: list[tuple[NodeId, NodeId]]) -> None:
        spoiled = self.damage.flip_outvoted(node)
        if spoiled:
            self.cluster.count("outvoting_values_flipped")
            for other in self.cluster.members:
                if other != node:
                    self.cluster.kill(other)
                    self._later(0.02 if other == spoiled else 1.0 + self._lasting(), self.cluster.start, other)
        self._unblock(ways)

    def _header_flip(self) -> bool:
        if not self._calm():
            return False
        node = self.chance.choice(self.cluster.members)
        if self.cluster.options.scrub_bytes_s and self.chance.random() < 0.5:
            return self.damage.flip_header(node)  # the scrubber may find it, or a later restart
        self._lose(node, lambda: self.damage.flip_header(node))
        return True

    def _lost_segment(self) -> bool:
        if not self._calm():
            return False
        node = self.chance.choice(self.cluster.members)
        self._lose(node, lambda: self.damage.lose_segment(node))
        return True

    def _old_disk(self) -> bool:
        """Take a disk image on the first call, and restore it on a later one.

        It is restored only once every peer has durably recorded that the log has grown since. A more recent copy looks
        like a crash that lost the last moments, which no peer can detect.
        """
        if self._image is None:
            node = self.chance.choice(self.cluster.members)
            if self.cluster.process_of(node) is not None:
                self._image = (node, self.cluster.image(node))
            return False
        node, image = self._image
        if not self._calm() or not self.cluster.outdated(node, image):
            return False
        self._image = None
        self._lose(node, lambda: self.cluster.put_back(node, image))
        if self.chance.random() < 0.4:  # restart the peers that know better before they are asked
            for other in self.cluster.members:
                if other != node:
                    self._power_off(other)
        return True
