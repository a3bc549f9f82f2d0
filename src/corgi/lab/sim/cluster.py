"""The simulated cluster: its computers and links, and the operations and failures that affect them."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from corgi.base import levels
from corgi.base.cluster.command import Buffer
from corgi.base.ids import GroupId, NodeId, Slot, next_boot
from corgi.base.levels import Level
from corgi.base.limits import APPLY_PER_TURN, PROMISE_CHUNK_BYTES, RESTART_WORK_MAX
from corgi.base.ports import SnapshotName
from corgi.broker.options import NodeOptions
from corgi.broker.paxos_groups.group import Group
from corgi.core.log.record import LogIdentity
from corgi.core.paxos.learner import FAR_SLOTS
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.machine import Machine
from corgi.core.state.metadata.nodes import Nodes, View
from corgi.lab.sim.checks.chunks import Chunks
from corgi.lab.sim.checks.disk_memory import DiskMemory
from corgi.lab.sim.checks.elapsed_time import ElapsedTimeCheck
from corgi.lab.sim.checks.findings import Findings, Focus
from corgi.lab.sim.checks.ledger import Ledger
from corgi.lab.sim.checks.log_starts import LogStarts
from corgi.lab.sim.disk import SimDisk
from corgi.lab.sim.network import NetworkOptions, SimNetwork
from corgi.lab.sim.object_store import LOCATION, Bucket
from corgi.lab.sim.process import Computer, Process
from corgi.lab.sim.world import WALL_AT_ZERO_MS, SimClock, World
from corgi.wire.messages import Produce
from corgi.wire.spool_messages import Spool

IDLE_AFTER_S = 0.05  # short, so that nodes also pause between the clients' operations
RETENTION_INTERVAL_S = 0.3
COMPACTION_INTERVAL_S = 0.5
NEVER_S = 1e6
REWRITE_BYTES_PER_S = 64 * 1024  # one small segment per second
SCRUB_PAUSE_S = 1.0
OPERATOR_S = 1.0
CLUSTER = bytes.fromhex("c0491c0491c0491c0491c0491c0491c0")
PORT = 7000  # node N listens on PORT + N


def address_of(node: NodeId) -> tuple[str, int]:
    """Return the address that the node advertises to clients."""
    return f"node-{node}", PORT + node


def node_at(port: int) -> NodeId:
    return NodeId(port - PORT)


@dataclass(frozen=True, slots=True)
class ClusterOptions:
    """The shape of a cluster; sizes in bytes."""

    nodes: int = 3
    founders: int = 0  # nodes that host the Paxos groups initially; 0 means all
    groups: int = 4
    memory_groups: int = 0
    segment_bytes: int = 256 * 1024
    tail_bytes_max: int = 64 * 1024
    value_bytes_max: int = 8 * 1024
    flight_bytes_max: int = 64 * 1024
    small_bytes: int = 1024
    window_slots: int = 8
    apply_per_turn: int = APPLY_PER_TURN
    snapshot_segments: int = 2
    restart_work_max: int = RESTART_WORK_MAX
    chunk_bytes: int = PROMISE_CHUNK_BYTES
    far_slots: int = FAR_SLOTS
    rise_after_s: float = 0.0  # delay before the feature level rises
    replace_after_s: float = NEVER_S
    move_bytes_per_s: int = 8 * 1024 * 1024
    load_smoothing_s: float = 300.0
    imbalance_traffic_min: int = 1 << 20
    imbalance_bytes_min: int = 1 << 30
    rewrite_below: float = 0.25
    scrub_bytes_s: int = 0
    compaction_bytes_min: int = 1
    compaction_bytes_per_s: int = 1024 * 1024
    compaction_keys_bytes_max: int = 1024 * 1024
    chunking_bytes: int = 0  # no chunks
    chunking_batches_min: int = 64
    chunking_after_s: float = 0.5
    object_bytes: int = 0  # no object store
    object_hold_s: float = 0.0
    disk_bytes_per_s: float = float("inf")
    network: NetworkOptions = field(default_factory=NetworkOptions)
    clock_skew: bool = True


@dataclass(slots=True)
class Image:
    """A copy of a disk at some time, with the checks' record of its contents."""

    segments: dict[int, bytes]
    memory: DiskMemory
    incarnation: bytes
    recovering: bool
    boot: int
    noted_kernel: int
    memory_lost: str
    level: Level
    durable_to: int  # as the node reports it to its peers
    starts: tuple[int, ...]  # of each peer, when the image was taken
    snapshots: dict[SnapshotName, bytes]
    freed: set[int]  # segments that the node had deleted


def _settled(copies: Sequence[Group], view: View) -> bool:
    """Return whether the group is hosted exactly where it should be, and all replicas have the same state."""
    here = [one for one in copies if not one.is_absent]
    members, place = set(here[0].replica.replicas), view.places.get(copies[0].id)
    if view.nodes and (members != {one.replica.me for one in here} or (place and members != set(place.nodes))):
        return False
    return len({(one.replica.prefix, one.machine.digest) for one in here}) == 1


def _in_doubt(copies: Mapping[NodeId, Group]) -> list[NodeId]:
    """Return the members of a memory group that do not participate, if the others cannot elect a leader."""
    latest = max(copies.values(), key=lambda one: (not one.is_absent, one.machine.replica_set.slot))
    acceptors = {node: copies[node].replica.acceptor for node in latest.replica.members.nodes if node in copies}
    voters = sum(latest.replica.members.bit[node] for node, acceptor in acceptors.items() if acceptor.voting)
    candidates = filter(None, [copies[node].replica.proposer.candidate for node in acceptors])
    no_voter_has_value = any(one.waits and one.mask & voters == voters for one in candidates)
    if voters.bit_count() >= latest.replica.members.majority and not no_voter_has_value:
        return []
    return [node for node, acceptor in acceptors.items() if not acceptor.answers]


class Cluster:
    """All computers of a run. A node is up, paused or down. ``process_of`` returns the process that clients reach."""

    original_history = True  # and not that of a recovery

    def __init__(self, world: World, options: ClusterOptions) -> None:
        self.world = world
        self.options = options
        self.findings = Findings(world)
        self.ledger = Ledger(self.findings, options.founders or options.nodes, options.groups, options.memory_groups)
        self.chunks = Chunks(self.findings)
        self.buckets: dict[str, Bucket] = {}
        self.bucket = self.bucket_at(LOCATION) if options.object_bytes else None
        self.log_starts = LogStarts(self.findings, self.chunks)
        self.elapsed_time = ElapsedTimeCheck(self.findings)
        self.gate_judged: dict[GroupId, Slot] = {}
        self.network = SimNetwork(world, options.network)
        self.members = tuple(NodeId(number) for number in range(1, options.nodes + 1))
        self.founders = self.members[: options.founders or None]
        self.sets_change = False
        self.unplugged: set[NodeId] = set()  # nodes that cannot start, because their disks are not attached
        self._acquired: dict[NodeId, str] = {}  # the incarnation id that each node stored at feature level 4
        self._recorded = (0, Nodes().view)
        self.coverage: Counter[str] = Counter()
        self.on_exit: list[Callable[[Process], None]] = []
        # called when a node receives batches
        self.on_batches: Callable[[NodeId, Produce | Spool, memoryview], None] = lambda *_: None
        self.on_apply: list[Callable[[Machine, Slot, Buffer], None]] = []  # called after a replica applied a value
        self.on_turn: Callable[[Process], None] | None = None  # a trap that faults can set
        self._chance = world.stream("cluster")
        self.computers = {node: self._computer(node) for node in self.members}

    def _computer(self, node: NodeId) -> Computer:
        chance = self._chance
        clock = SimClock(self.world)
        if self.options.clock_skew:
            clock = SimClock(
                self.world,
                offset=chance.random() * 1000,
                rate=1.0 + (chance.random() - 0.5) * 0.002,
                wall_offset_ms=chance.randrange(-800, 800),
            )
        stream = self.world.stream(f"disk/{node}")
        disk = SimDisk(stream, LogIdentity(CLUSTER, node), self.options.segment_bytes)
        disk.bytes_per_s = self.options.disk_bytes_per_s
        disk.groups = self.options.groups + self.options.memory_groups
        return Computer(node, clock, disk, self._fresh_incarnation(), self.members)

    def bucket_at(self, location: str) -> Bucket:
        """Return the object store at a location, which is empty at first."""
        if location not in self.buckets:
            world = self.world
            self.buckets[location] = Bucket(
                world, lambda: WALL_AT_ZERO_MS + int(world.now * 1000), self.chunks.remember
            )
        return self.buckets[location]

    def _fresh_incarnation(self) -> bytes:
        return self._chance.getrandbits(128).to_bytes(16, "big")

    def count(self, name: str, by: int = 1) -> None:
        self.coverage[name] += by

    # ---- running nodes

    def process_of(self, node: NodeId) -> Process | None:
        """The running process of a node, paused or not."""
        return self.computers[node].process

    def up(self) -> list[NodeId]:
        """Nodes that run and are not paused."""
        return [n for n in self.members if (p := self.process_of(n)) is not None and not p.paused]

    def down(self) -> list[NodeId]:
        return [n for n in self.members if self.process_of(n) is None]

    def trusted(self, node: NodeId) -> bool:
        """Return whether the node runs and votes in all its Paxos groups."""
        process = self.process_of(node)
        if process is None or process.paused:
            return False
        own = [group for group in process.node.groups if group.replica.votes or not group.is_absent]
        return process.node.recovery.identity.voting and all(group.replica.role != "recovering" for group in own)

    def recorded(self) -> View:
        """Return the newest membership view that any node was seen to have."""
        for computer in self.computers.values():
            if computer.process is not None and (meta := computer.process.node.meta).nodes_end > self._recorded[0]:
                self._recorded = (meta.nodes_end, meta.nodes.view)
        return self._recorded[1]

    def join(self, node: NodeId, incarnation: bytes) -> None:
        """Add and start a machine that has joined the cluster."""
        self.members = (*self.members, node)
        computer = self.computers[node] = self._computer(node)
        computer.incarnation, computer.level = incarnation, levels.REPLICA_SETS
        self.count("nodes_joined")
        self.start(node)

    def retire(self, node: NodeId) -> None:
        """Shut down a machine that was removed from the cluster."""
        self.count("dead_nodes_replaced" if self.computers[node].dead else "nodes_removed")
        self.computers[node].dead = True
        self.kill(node)
        self.members = tuple(other for other in self.members if other != node)

    # ---- starting and stopping

    def start_all(self) -> None:
        for node in self.members:
            self.world.after(self._chance.random() * 0.02, self.start, node)
        if self.options.memory_groups:
            self.world.after(OPERATOR_S, self.watch_memory)

    def start(self, node: NodeId) -> None:
        """Boot a node from what its disk holds."""
        computer = self.computers[node]
        if computer.process is not None or computer.dead or node in self.unplugged:
            return
        computer.boot = next_boot(computer.boot, computer.clock.wall_ms(), self._chance)
        computer.starts += 1
        if self.options.memory_groups and computer.noted_kernel != computer.kernel:
            computer.memory_lost = f"loss before start {computer.starts}"
            self.count("power_losses_noticed")
        computer.noted_kernel = computer.kernel
        options = NodeOptions(
            node=node,
            cluster=CLUSTER,
            incarnation=computer.incarnation,
            boot=computer.boot,
            members=computer.members,
            founders=self.founders if self.founders != computer.members else (),
            groups=self.options.groups,
            memory_groups=self.options.memory_groups,
            recovering=computer.recovering,
            memory_lost=computer.memory_lost,
            accept_lost_memory=computer.accepts_loss,
            addresses={other: address_of(other) for other in computer.members},
            labels={other: f"host-{other}" for other in self.members},
            idle_after_s=IDLE_AFTER_S,
            window_slots=self.options.window_slots,
            apply_per_turn=self.options.apply_per_turn,
            snapshot_segments=self.options.snapshot_segments,
            restart_work_max=self.options.restart_work_max,
            chunk_bytes=self.options.chunk_bytes,
            far_slots=self.options.far_slots,
            level=computer.level,
            cluster_incarnation=self._acquired.get(node, ""),
            original_history=self.original_history,
            rise_after_s=self.options.rise_after_s,
            replace_after_s=self.options.replace_after_s,
            move_bytes_per_s=self.options.move_bytes_per_s,
            load_smoothing_s=self.options.load_smoothing_s,
            imbalance_traffic_min=self.options.imbalance_traffic_min,
            imbalance_bytes_min=self.options.imbalance_bytes_min,
            rewrite_below=self.options.rewrite_below,
            rewrite_bytes_per_s=REWRITE_BYTES_PER_S,
            retention_interval_s=RETENTION_INTERVAL_S,
            compaction_interval_s=COMPACTION_INTERVAL_S,
            compaction_bytes_min=self.options.compaction_bytes_min,
            compaction_bytes_per_s=self.options.compaction_bytes_per_s,
            compaction_keys_bytes_max=self.options.compaction_keys_bytes_max,
            chunking_bytes=self.options.chunking_bytes,
            chunking_batches_min=self.options.chunking_batches_min,
            chunking_after_s=self.options.chunking_after_s,
            object_bytes=self.options.object_bytes,
            object_store=LOCATION if self.options.object_bytes else "",
            object_hold_s=self.options.object_hold_s,
            scrub_bytes_s=self.options.scrub_bytes_s,
            scrub_pause_s=SCRUB_PAUSE_S,
            tail_bytes_max=self.options.tail_bytes_max,
            value_bytes_max=self.options.value_bytes_max,
            flight_bytes_max=self.options.flight_bytes_max,
            small_bytes=self.options.small_bytes,
        )
        self.world.note("cluster", f"start node {node} boot {computer.boot} recovering {computer.recovering}")
        computer.accepts_loss = False
        process = computer.process = Process(self, computer, options)
        process.node.membership.levels.acquired = partial(self._acquire, process)
        if process.start():
            self.network.process_up(process)

    def _acquire(self, process: Process, incarnation: str) -> None:
        """Store the incarnation id of an upgraded cluster, as the data folder does."""
        self.findings.tally.judge("founded-twice")
        if others := {*self._acquired.values()} - {incarnation}:
            self.findings.violate("founded-twice", f"node {process.id} acquired {incarnation}, and others {others}")
        self._acquired[process.id] = incarnation
        process.node.options = replace(process.node.options, cluster_incarnation=incarnation)
        self.count("incarnations_acquired")

    def watch_memory(self, stuck: bool = False) -> None:
        """Act as the operator of memory groups, once a second.

        If a memory group cannot elect a leader twice in a row although all nodes run, restart its recovering members
        with the loss accepted. Once must be enough, and further restarts would interrupt a slow recovery.
        """
        first = self.options.groups
        groups = {node: p.node.groups for node in self.up() if (p := self.process_of(node)) is not None}
        each = range(first, first + self.options.memory_groups) if len(groups) == len(self.members) else ()
        doubtful = sorted({node for i in each for node in _in_doubt({n: found[i] for n, found in groups.items()})})
        now_stuck = bool(doubtful)
        if stuck and now_stuck:
            for node in doubtful:
                if (process := self.process_of(node)) is not None and process.node.options.accept_lost_memory:
                    continue
                self.kill(node)
                self.computers[node].accepts_loss = True
                self.count("losses_accepted_by_operator")
                self.world.after(0.05, self.start, node)
        self.world.after(OPERATOR_S, self.watch_memory, now_stuck)

    def kill(self, node: NodeId, *, power: bool = False) -> None:
        """Kill the process, or with ``power`` cut the computer's power, which endangers unsynced writes."""
        computer = self.computers[node]
        process = computer.process
        if process is not None:
            self.world.note("cluster", f"{'power off' if power else 'kill'} node {node}")
            self._end(process)
            process.kill()
        if power:
            computer.disk.power_loss()
            computer.kernel += 1
            self.forget(node)

    def forget(self, node: NodeId) -> None:
        """Record that the node may have lost acknowledged but unsynced votes in memory groups."""
        if self.options.memory_groups:
            computer = self.computers[node]
            computer.forgotten += 1
            self.ledger.power_lost(node, computer.memory)

    def stop(self, node: NodeId) -> None:
        """Ask a node to stop gracefully."""
        process = self.process_of(node)
        if process is not None:
            self.world.note("cluster", f"stop node {node}")
            process.call(process.node.stop)

    def exited(self, process: Process) -> None:
        """Handle the end of a graceful stop."""
        self.world.note("cluster", f"node {process.id} has stopped")
        self.count("graceful_stops")
        self._end(process)
        process.kill()

    def sync_failed(self, process: Process) -> None:
        """Stop a node immediately and silently, because its disk has failed."""
        self.world.note("cluster", f"a sync fails at node {process.id}, which stops")
        self.count("failed_syncs")
        self._end(process)
        process.kill()
        process.computer.noted_kernel = -1  # as the data folder records it
        self.forget(process.id)

    def failed(self, process: Process, text: str) -> None:
        """Report that a node raised an exception, and end its process."""
        self.findings.violate("node-failed", f"node {process.id}: {text}", Focus(process.id))
        self._end(process)
        process.kill()

    def _end(self, process: Process) -> None:
        process.computer.process = None
        process.clock.resume()
        for name, number in process.node.counters.items():
            self.coverage[name] += int(number)
        self.count("turns", process.turns)
        self.count("facts", process.facts)
        self.count("syncs", process.wal.syncs)
        self.network.process_down(process)
        for callback in self.on_exit:
            callback(process)

    def finish(self) -> None:
        """Add the counters of the running nodes to the coverage."""
        for node in self.members:
            process = self.process_of(node)
            if process is not None:
                self._end(process)

    def pause(self, node: NodeId) -> None:
        process = self.process_of(node)
        if process is not None and not process.paused:
            self.world.note("cluster", f"pause node {node}")
            process.pause()

    def suspend(self, node: NodeId) -> None:
        """Pause a node and its monotonic clock, as a sleeping laptop or a frozen virtual machine does."""
        if self.process_of(node) is not None:
            self.pause(node)
            self.world.note("cluster", f"stop the monotonic clock of node {node}")
            self.computers[node].clock.suspend()

    def resume(self, node: NodeId) -> None:
        process = self.process_of(node)
        if process is not None and process.paused:
            self.world.note("cluster", f"resume node {node}")
            process.clock.resume()
            process.resume()

    # ---- disks

    def image(self, node: NodeId) -> Image:
        computer = self.computers[node]
        assert computer.process is not None
        durable_to = computer.process.node.durable_to
        disk, starts = computer.disk, self._starts(node)
        memory, snapshots, freed = computer.memory.copy(), dict(disk.snapshots), set(disk.freed)
        noted = (computer.noted_kernel, computer.memory_lost, computer.level)
        life = (computer.incarnation, computer.recovering, computer.boot)
        return Image(disk.image(), memory, *life, *noted, durable_to, starts, snapshots, freed)

    def _starts(self, node: NodeId) -> tuple[int, ...]:
        return tuple(self.computers[other].starts for other in self.members if other != node)

    def outdated(self, node: NodeId, image: Image) -> bool:
        """Return whether every neighbour has durably recorded that the node's log grew beyond this image."""
        process = self.process_of(node)
        peers = [self.computers[other].memory for other in (process.node.local_groups.neighbours if process else ())]
        return bool(peers) and all(memory.marks.get(node, 0) > image.durable_to for memory in peers)

    def wipe(self, node: NodeId) -> None:
        """Erase the disk of a stopped node. The operator will restart it with --rejoin."""
        computer = self.computers[node]
        assert computer.process is None
        self.world.note("cluster", f"wipe the disk of node {node}")
        computer.disk.wipe()
        computer.memory = DiskMemory()
        computer.members = self.members
        computer.incarnation = self._fresh_incarnation()
        computer.boot = 0
        computer.level = levels.FIRST
        computer.recovering = True
        computer.doubted += 1
        self.count("wiped_disks")

    def begin_anew(self, node: NodeId) -> None:
        """Give a node a new incarnation, as the data folder does when it finds all segments gone."""
        computer = self.computers[node]
        computer.disk.wipe()
        computer.incarnation = self._fresh_incarnation()
        computer.recovering = True

    def put_back(self, node: NodeId, image: Image) -> None:
        """Restore an older copy of a node's disk."""
        computer = self.computers[node]
        assert computer.process is None
        self.world.note("cluster", f"put an old disk back into node {node}")
        computer.disk.put_back(image.segments, image.snapshots, image.freed)
        if image.incarnation != computer.incarnation:  # the disk had been replaced by an empty one
            self.count("replaced_disks_back")
            computer.incarnation, computer.recovering = image.incarnation, image.recovering
            computer.doubted += 1
        elif image.memory.lacks(computer.memory):
            computer.doubted += 1
        computer.memory = image.memory.copy()
        computer.boot, computer.noted_kernel, computer.memory_lost = image.boot, image.noted_kernel, image.memory_lost
        computer.level = image.level
        self.forget(node)
        self.ledger.votes.forget_unheard(node, computer.memory)
        self.count("old_disks")
        if image.starts != self._starts(node):
            self.count("old_disks_behind_restarts")

    # ---- the end of a run

    def replicas_equal(self) -> bool:
        """Return whether every node runs and votes in its memory groups, and all replicas of each group are equal."""
        processes = [self.process_of(node) for node in self.members]
        if any(p is None or p.paused for p in processes):
            return False
        acceptors = [g.replica.acceptor for p in processes if p is not None for g in p.node.groups if g.is_serving]
        if not all(acceptor.voting for acceptor in acceptors if acceptor.lazy):
            return False  # the operator may still restart a node
        nodes = [process.node for process in processes if process is not None]
        if len({node.meta.end for node in nodes}) > 1:
            return False
        groups = zip(*(node.groups for node in nodes), strict=True)
        return all(_settled(copies, nodes[0].meta.nodes.view) for copies in groups)

    def rest_compaction(self) -> bool:
        """Stop nodes from starting compaction passes, and return whether none is running or about to.

        Otherwise compaction could continue for long: a clock that was set back delays log time and thus the expiry of
        tombstones, and a small key table needs many passes.
        """
        rests = True
        for node in self.members:
            process = self.process_of(node)
            if process is None:
                return False
            process.node.options = replace(process.node.options, compaction_interval_s=NEVER_S)
            compaction = process.node.services.compaction
            rests = rests and not compaction.busy and compaction.look_at - process.node.clock.now() > NEVER_S / 2
        return rests

    def compare_states(self) -> None:
        """Compare the replicas' complete state, including producers. The digest covers only values and outcomes."""
        for group in range(self.options.groups + self.options.memory_groups + len(self.recorded().further)):
            prints = {}
            for node in self.members:
                process = self.process_of(node)
                if process is not None and any(one.id == group for one in process.node.local_groups.here):
                    machine = process.node.groups[group].machine
                    prints[node] = (machine.applied, fingerprint(machine))
            if len(set(prints.values())) > 1:
                self.findings.violate("diverged", f"states of group {group} differ: {prints}")

    def check_repairs(self) -> None:
        """Check that no missing value waits for a reader to request it."""
        for node in self.members:
            process = self.process_of(node)
            if process is not None and (neglected := process.node.storage.repairs.neglected()):
                self.findings.violate("stuck", f"node {node} does not fetch the values {neglected[:10]}")

    def describe(self) -> list[str]:
        """Return one line for each node and Paxos group, for failure reports."""
        lines: list[str] = []
        for node in self.members:
            process = self.process_of(node)
            if process is None:
                lines.append(f"node {node}: down")
                continue
            for group in process.node.groups:
                r = group.replica
                ballot = f"{r.ballot >> 16}.{r.ballot & 0xFFFF}"
                state = f"{r.role} leader {r.leader} ballot {ballot} prefix {r.prefix} open {r.open_slots}"
                placement = f"of {r.replicas}{', elsewhere' if group.is_absent else ''}"
                lines.append(f"node {node} group {group.id}: {state} {placement}{' paused' if process.paused else ''}")
        return lines
