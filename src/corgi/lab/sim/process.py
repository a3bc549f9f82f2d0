"""A simulated computer (disk, clock, identity), and the successive processes that run a node on it.

A process works in turns, like the iterations of an event loop. Events accumulate while a turn is due; then all are
passed to the node, which is advanced and flushed once if it needs that. A killed process receives and sends nothing
more. A paused one finds the accumulated events when it resumes.
"""

import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Protocol

import msgspec

from corgi.base import errors, levels
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.base.levels import Level
from corgi.base.limits import GROUPS_MAX
from corgi.base.ports import FaultyRecord, Hole, LogRecord, Message, RecordKind, SnapshotName
from corgi.broker.node.node import Node
from corgi.broker.options import NodeOptions
from corgi.broker.paxos_groups.group import Group
from corgi.core.paxos.messages import Accepted, PeerMessage, Rejoined
from corgi.core.paxos.node_messages import Gossip, Heartbeat
from corgi.core.state.machine import Machine, Outcome
from corgi.lab.sim.checks.disk_memory import DiskMemory
from corgi.lab.sim.checks.elapsed_time import ElapsedTimeCheck
from corgi.lab.sim.checks.findings import Findings, Focus
from corgi.lab.sim.checks.gate import watched_gate
from corgi.lab.sim.checks.ledger import Ledger
from corgi.lab.sim.checks.log_starts import Apply
from corgi.lab.sim.checks.observed import ObservedCluster
from corgi.lab.sim.derived_files import SimDerivedFiles
from corgi.lab.sim.disk import SimDisk, SimWal
from corgi.lab.sim.injected import admit_injected
from corgi.lab.sim.object_store import Bucket, SimObjectStore
from corgi.lab.sim.rounds import messages_in
from corgi.lab.sim.snapshots import SimSnapshots
from corgi.lab.sim.spool import SimSpool
from corgi.lab.sim.world import SimClock, World
from corgi.server.runtime.node_timer import LATE_S
from corgi.wire.messages import DeleteRecords, Produce
from corgi.wire.spool_messages import Spool

ALL_SLOTS = Slot(2**62)
TURN_DELAY_S = 0.000_02  # from the first event to the turn that handles it
TURN_COST_S = 0.000_05
FACT_COST_S = 0.000_02
WAKE_AFTER_S = 0.000_07  # timers fire a little late, as real ones do

RESTLESS_TURNS = 100  # consecutive turns that end with an expired deadline; in 60 seeds the most was 2
WORKING_TURNS = 3_000  # the same with work left for the next turn, which is common with shrunken steps
POLLED_TURNS = 16  # all services are polled once in this many turns
NOT_ARMED = float("inf")

_KIND_NAMES = {kind: kind.name for kind in RecordKind}


class Synced(msgspec.Struct, frozen=True, array_like=True):
    """A record that became durable, for the transcript."""

    kind: str
    group: GroupId
    ballot: Ballot
    slot: Slot


@dataclass(slots=True)
class Computer:
    """The state that outlives a process. ``doubted`` counts how often the disk was lost or replaced by an older one."""

    id: NodeId
    clock: SimClock
    disk: SimDisk
    incarnation: bytes
    members: tuple[NodeId, ...] = ()  # as its configuration lists them
    dead: bool = False  # it is never started again
    boot: int = 0
    starts: int = 0
    recovering: bool = False  # as in node.json
    kernel: int = 0  # how often the computer has lost its power
    noted_kernel: int = 0  # as in node.json at the last start
    memory_lost: str = ""  # as in node.json
    level: Level = levels.FIRST  # as in node.json
    accepts_loss: bool = False  # the operator starts it with --accept-loss memory
    forgotten: int = 0  # how often votes in memory groups may have been lost
    doubted: int = 0
    memory: DiskMemory = field(default_factory=DiskMemory)
    process: Process | None = None


class Links(Protocol):
    """See ``network.SimNetwork``."""

    def send(self, process: Process, peer: NodeId, message: PeerMessage, payload: Buffer) -> None: ...

    def beat(self, process: Process, peer: NodeId, message: Heartbeat | Gossip) -> None: ...

    def cut(self, one: NodeId, other: NodeId) -> None: ...

    def bytes_queued(self, process: Process, peer: NodeId) -> int: ...

    def bytes_received(self, process: Process, peer: NodeId) -> int | None: ...


class Surroundings(ObservedCluster, Protocol):
    """The cluster as a process uses it. See ``cluster.Cluster``."""

    world: World
    findings: Findings
    ledger: Ledger
    elapsed_time: ElapsedTimeCheck
    gate_judged: dict[GroupId, Slot]
    computers: dict[NodeId, Computer]
    on_apply: list[Callable[[Machine, Slot, Buffer], None]]
    on_batches: Callable[[NodeId, Produce | Spool, memoryview], None]
    on_turn: Callable[[Process], None] | None

    @property
    def network(self) -> Links: ...

    def bucket_at(self, location: str) -> Bucket: ...

    def forget(self, node: NodeId) -> None: ...

    def exited(self, process: Process) -> None: ...

    def failed(self, process: Process, text: str) -> None: ...

    def sync_failed(self, process: Process) -> None: ...


class Process:
    """One run of a node, from its start until it is killed or stops."""

    def __init__(self, cluster: Surroundings, computer: Computer, options: NodeOptions) -> None:
        self.cluster = cluster
        self.world: World = cluster.world
        self.computer = computer
        self.id = computer.id
        self.incarnation = computer.incarnation
        self.started_at = cluster.world.now
        self.doubted = computer.doubted
        self.forgotten = computer.forgotten
        self.memory = computer.memory
        self.clock = computer.clock
        self.alive = True
        self.paused = False
        self.runs_since = self.world.now  # without a pause
        self.beaten = 0  # number of the last heartbeat that was checked
        self._replaying = True
        self.turns = 0
        self.facts = 0
        self.name = f"node {self.id}"
        self._inbox: list[tuple[str | Callable[..., None], tuple[object, ...]]] = []
        self._turn_due = False
        self._free_at = 0.0
        self._deadline: float | None = None
        self._armed_at = 0.0  # by the node's clock, when the timer was set
        self._hurried = 0  # consecutive turns whose timer was already due
        self._idle = False  # the node is being flushed although it reported nothing new
        self._wake_at = NOT_ARMED
        self.wal = SimWal(self.world, computer.disk, self)
        chance = self.world.stream(f"node/{self.id}/{computer.starts}")
        self.snapshots = SimSnapshots(self.world, computer.disk, self)
        self.spool = SimSpool(self, computer.disk)
        self.derived = SimDerivedFiles(self, computer.disk, self.world.stream(f"derived/{self.id}/{computer.starts}"))
        self.node = Node(
            options, self.clock, chance, self.wal, _Port(self), self.snapshots,
            lambda location: SimObjectStore(self, cluster.bucket_at(location)),
        )  # fmt: skip
        self.seen: list[int] = []  # chosen prefixes that the ledger has checked
        self.remote_until: list[int] = []  # by Paxos group: the last turn that began without a usable replica
        for group in self.node.groups:
            self._watch(group)
        self.node.group_added = self._watch
        self._check_sends()
        self.node.scopes.admit = admit_injected
        self.node.membership.roster.met = lambda peer, _: cluster.network.cut(self.id, peer)  # it was refused until now
        self.node.recovery.identity.recovered = self._recovered
        self.node.recovery.identity.unsynced_votes.recovered = self._memory_recovered
        self.node.membership.levels.note = self._level_noted
        elapsed = self.node.replication.elapsed
        setattr(elapsed, "value", cluster.elapsed_time.creating(elapsed.value))  # noqa: B010 - it changes nothing

    def _check_sends(self) -> None:
        """Check each message when the node sends it, and not when flow control lets it leave, perhaps in parts."""
        send = self.node.network.send

        def checked(peer: NodeId, message: PeerMessage, payload: Buffer = b"") -> None:
            if type(message) is not Accepted:
                self.check_sent(peer, message, payload)
            send(peer, message, payload)

        setattr(self.node.network, "send", checked)  # noqa: B010 - it changes nothing

    def check_sent(self, peer: NodeId, message: PeerMessage, payload: Buffer) -> None:
        for part, content in messages_in(message, payload):
            self.cluster.ledger.messages.sent(self, peer, part, content)

    def _watch(self, group: Group) -> None:
        apply = self.cluster.log_starts.watched(self.id, group.machine)
        apply = self.cluster.elapsed_time.watched(group.machine, apply)
        if not self.node.options.is_memory(group.id):
            apply = watched_gate(self.cluster.findings, self.cluster.gate_judged, group.machine, apply)
        apply = self.cluster.chunks.watched(group.machine, apply)
        setattr(group.machine, "apply", self._counted(group.machine, apply))  # noqa: B010 - it looks, and changes nothing
        self.seen.append(0)
        self.remote_until.append(self.turns + 1)

    def start(self) -> bool:
        """Recover from the disk and start the node. Return False if that fails."""
        try:
            first_segment = self.node.storage.snapshots.restore(
                self.snapshots.names(), self.snapshots.content, self._damaged
            )
            covered = [ALL_SLOTS if group.is_absent else group.replica.prefix for group in self.node.groups]
            covered += [Slot(0)] * GROUPS_MAX  # the log may mention further groups
            self.cluster.count("snapshot_restarts", any(covered))
            if any(number >= first_segment for number in self.computer.disk.freed):
                text = f"node {self.id} scans from segment {first_segment}, and has freed {self.computer.disk.freed}"
                self.cluster.findings.violate("synced-record-lost", text)
            found = self.wal.open(first_segment)
            records = [item for item in found if not isinstance(item, Hole)]
            damage = [item for item in found if isinstance(item, Hole) and not item.lazy]
            exemption = "damaged disk" if self.computer.disk.damaged else ""
            if self.cluster.findings.tally.fails("hole-without-damage", damage, exemption):
                self.cluster.findings.violate("hole-without-damage", f"node {self.id}: {damage}", Focus(self.id))
            holes = len(damage) + self.computer.recovering
            lazy = sum(isinstance(item, Hole) and item.lazy for item in found)
            self.cluster.count("lazy_holes_found", lazy)
            if lazy and self.cluster.ledger.lazily_lost(self.id, self.memory, records, covered):
                self.cluster.forget(self.id)  # by damage, which looks like a loss of power
                self.forgotten = self.computer.forgotten
            covered = _with_carried(covered, records)
            if self.cluster.ledger.recovered(self.id, self.memory, records, holes=holes, covered=covered):
                self.computer.doubted += 1
                self.doubted = self.computer.doubted
            self.cluster.count("recovered_records", len(records))
            for item in found:
                self.node.recover(item)
            self._replaying = False
            for group in self.node.groups:
                self.cluster.log_starts.compare(self.id, group.machine)
            self.node.start()
            self.node.services.spools.open(self.spool, self.spool.sizes())
            self.node.services.key_indexes.open(self.derived)
            self.derived.starting = False
        except Exception:  # noqa: BLE001 - whatever a node raises is a finding
            self._failed()
            return False
        self._due()
        return True

    def _damaged(self, name: SnapshotName, error: CorgiError) -> None:
        self.cluster.findings.violate("node-failed", f"node {self.id}: {name}: {error}")

    def _counted(self, machine: Machine, apply: Apply) -> Apply:
        """Wrap ``apply`` to notify the observers, and to count refused commands for the coverage."""
        count = self.cluster.count

        def counted(slot: Slot, value: Buffer) -> list[Outcome]:
            outcomes = apply(slot, value)
            for observer in self.cluster.on_apply:
                observer(machine, slot, value)
            if self._replaying:
                return outcomes
            for outcome in outcomes:
                if outcome.error == errors.TOPIC_EXISTS:
                    count("guard_refusals")
                elif outcome.error == errors.OUT_OF_ORDER_SEQUENCE:
                    count("refused_gaps")
                elif outcome.error == errors.UNSETTLED:
                    count("refused_copies")
            return outcomes

        return counted

    def _memory_recovered(self) -> None:
        self.computer.memory_lost = ""

    def _level_noted(self, level: Level, _gone: frozenset[NodeId]) -> None:
        self.computer.level = level
        self.cluster.count("levels_noted")

    def _recovered(self) -> None:
        """Record, as the data folder does, that the recovery is complete."""
        self.computer.recovering = False

    # ---- events

    def fact(self, name: str, *arguments: object) -> None:
        """Queue an event for the node: the name of one of its methods, and the arguments."""
        if not self.alive:
            return
        self._inbox.append((name, arguments))
        if not self._turn_due:
            self._due()

    def call(self, function: Callable[..., None], *arguments: object) -> None:
        """Call back into the node in its next turn."""
        if self.alive:
            self._inbox.append((function, arguments))
            if not self._turn_due:
                self._due()

    def knocked(self, peer: NodeId) -> None:
        """Handle a connection from a node that is unknown here. Simulated links need no address."""
        with suppress(CorgiError):  # it was removed
            self.node.membership.roster.knocked(peer, ("", 0))

    def synced(self, records: Sequence[LogRecord]) -> None:
        """Report records as durable."""
        self._stored("log_synced", records)

    def written(self, records: Sequence[LogRecord]) -> None:
        """Report records as written but not yet synced."""
        self._stored("log_written", records)

    def _stored(self, event: str, records: Sequence[LogRecord]) -> None:
        self.world.note(self.name, [Synced(_KIND_NAMES[r.kind], r.group, r.ballot, r.slot) for r in records])
        self.cluster.ledger.synced(self.id, self.memory, records)
        self.fact(event, records)

    def sync_failed(self) -> None:
        self.cluster.sync_failed(self)

    def disk_full(self, full: bool) -> None:
        self.fact("log_full", full)
        self.cluster.log_starts.full_disks[self.id].note(self.cluster.world.now, holds=full)
        if full:
            self.count("disk_full")

    def count(self, name: str) -> None:
        self.cluster.count(name)

    def peer_losses(self, peer: NodeId, group: GroupId) -> tuple[NodeId, int]:
        """Return the peer and how often it has lost its state of the Paxos group, for the ledger."""
        computer = self.cluster.computers[peer]
        return peer, computer.doubted + (computer.forgotten if self.node.options.is_memory(group) else 0)

    # ---- turns

    def _due(self) -> None:
        self._turn_due = True
        if not self.paused:
            when = self.world.now + TURN_DELAY_S
            self.world.at(when if when > self._free_at else self._free_at, self._turn)

    def _turn(self) -> None:
        if not self.alive or self.paused or not self._turn_due:
            return
        self._turn_due = False
        inbox, self._inbox = self._inbox, []
        node, now, deadline = self.node, self.clock.now(), self._deadline
        try:
            late = 0.0 if deadline is None else now - (deadline if deadline > self._armed_at else self._armed_at)
            if late > LATE_S:  # like runtime.node_timer: do not blame peers for this loop's own stall
                self.cluster.count("loop_stalls")
                node.loop_lag(late)
            news = late >= 0.0 or node.unflushed
            for call, arguments in inbox:
                news |= self._handle(call, arguments)
            if late >= 0.0 and deadline is not None:
                node.advance()
            if news:
                node.flush()
            else:
                self._flush_idle()
            deadline = self._deadline = node.next_deadline()
            self._armed_at = now
            if not self.turns % POLLED_TURNS:
                self._check_services()
        except Exception:  # noqa: BLE001 - whatever a node raises is a finding
            self._failed()
            return
        self.turns += 1
        self.facts += len(inbox)
        self._free_at = self.world.now + TURN_COST_S + FACT_COST_S * len(inbox)
        if deadline is None or deadline > now:
            self._hurried = 0
        else:
            self._check_spinning(deadline)
        self._end_turn(timed=late >= 0.0)
        if node.stopped:
            self.cluster.exited(self)
            return
        if deadline is not None:
            self._arm(deadline)
        if node.unflushed and not self._turn_due:  # like runtime.drive
            self._due()

    def _handle(self, call: str | Callable[..., None], arguments: tuple[Any, ...]) -> bool:
        """Record one event and pass it to the node. Return whether it requires a flush."""
        if call == "heartbeat":
            return self.node.heartbeat(*arguments)
        note = self.world.note
        if call == "peer_message":
            sender, message, payload = arguments
            for part, content in messages_in(message, payload):
                note(self.name, (sender, part.TYPE, part, len(content)))
                if isinstance(part, Accepted):
                    self.cluster.ledger.votes.heard(sender, part)
                elif isinstance(part, Rejoined) and self.node.recovery.identity.recovers(part.group):
                    self.cluster.ledger.granted(self.id, part)
            return self.node.peer_message(sender, message, payload)
        if call == "log_synced":  # it was recorded when it happened
            return self.node.log_synced(*arguments)
        if isinstance(call, str):
            if call == "client_request":
                session, number, message = arguments[:3]
                note(self.name, (session.listener.name, number, message))
                if isinstance(message, DeleteRecords):
                    self.cluster.log_starts.asked(message)
                elif isinstance(message, Produce | Spool):
                    self.cluster.on_batches(self.id, message, arguments[3])
            elif call != "log_written":  # it was recorded when it happened
                note(self.name, call)
            getattr(self.node, call)(*arguments)
        else:
            note(self.name, "callback")
            call(*arguments)
        return True

    def _flush_idle(self) -> None:
        """Flush a node that reported no need for it, so that ``check_flushed`` sees any work that it has left."""
        self.cluster.findings.tally.judged["left-waiting"] += 1
        self._idle = True
        self.node.flush()
        self._idle = False

    def _check_services(self) -> None:
        """Poll all services, which the node does not, and report one whose work or deadline it does not know."""
        self.cluster.findings.tally.judged["forgotten-work"] += 1
        for name in self.node.requests.agenda.forgotten():
            self.cluster.findings.violate("forgotten-work", f"node {self.id}: {name} was not woken", Focus(self.id))

    def check_heartbeat(self) -> None:
        """Check all entries, and report a Paxos group that was skipped although it has changed or has timers."""
        self.cluster.ledger.messages.beaten(self, self.node.heartbeats.table.changes(0)[1])
        for group in self.node.heartbeats.table.forgotten():
            text = f"node {self.id}: group {group} rests, but has changed"
            self.cluster.findings.violate("forgotten-work", text, Focus(self.id, group))

    def check_flushed(self) -> None:
        """Check that the node sends or writes only in a turn that a real node would have flushed."""
        if self._idle:
            self._idle = False
            self.cluster.findings.violate(
                "left-waiting", f"node {self.id}: it had work after reporting that an event needed none", Focus(self.id)
            )

    def _check_spinning(self, deadline: float) -> None:
        """Report a deadline that stays in the past, or endless work, which would make a real node spin."""
        self._hurried += 1
        if self._hurried >= (WORKING_TURNS if deadline == self._armed_at else RESTLESS_TURNS):
            owner, ago_s = self.node.requests.agenda.owner_of(deadline), self._armed_at - deadline
            text = f"node {self.id}: {self._hurried} turns with an expired deadline of {owner}, {ago_s:.3f} s ago"
            self.cluster.findings.violate("restless", text, Focus(self.id))

    def _end_turn(self, *, timed: bool) -> None:
        """End a turn: run the checks, start the disk write, and call the faults' trap."""
        self.cluster.ledger.turn_ended(self)
        self.wal.turn_ended(timed=timed)
        if self.cluster.on_turn is not None:
            self.cluster.on_turn(self)

    def _arm(self, deadline: float) -> None:
        when, now = self.clock.true_time(deadline), self.world.now
        when = (when if when > now else now) + WAKE_AFTER_S
        if when < self._wake_at or self._wake_at <= now:
            self._wake_at = when
            self.world.at(when, self._wake, when)

    def _wake(self, when: float) -> None:
        if when != self._wake_at:
            return
        self._wake_at = NOT_ARMED
        if self._turn_due or not self.alive:
            return
        if when < self._free_at:
            self._due()
        else:
            self._turn_due = True
            self._turn()

    def _failed(self) -> None:
        self.cluster.failed(self, traceback.format_exc())

    # ---- faults

    def pause(self) -> None:
        self.paused = True

    def resume(self) -> None:
        self.paused = False
        self.runs_since = self.world.now
        self.wal.resumed()
        self._due()

    def kill(self) -> None:
        """Stop all turns. ``SimDisk`` decides what happens to unsynced writes."""
        self.alive = False
        self._inbox.clear()
        self.wal.crash()
        self.spool.crash()
        self.derived.crash()


def _with_carried(covered: list[Slot], records: list[LogRecord]) -> list[Slot]:
    """Extend each snapshot by the chosen values that ``storage.log_carrier`` has written after it without a gap.

    They replace the votes in their slots, as the snapshot does. Unlike other learned values, they record no prefix.
    """
    extended = list(covered)
    for record in records:
        is_carried = record.kind is RecordKind.LEARNED and not record.commit and not isinstance(record, FaultyRecord)
        if is_carried and record.slot == extended[record.group] + 1:
            extended[record.group] = record.slot
    return extended


class _Port:
    """The Network port of one process."""

    __slots__ = ("_network", "_process")

    def __init__(self, process: Process) -> None:
        self._process = process
        self._network = process.cluster.network

    def send(self, peer: NodeId, message: Message, payload: Buffer = b"") -> None:
        assert isinstance(message, PeerMessage)
        self._process.check_flushed()
        if type(message) is Accepted:  # votes bypass flow control
            self._process.check_sent(peer, message, payload)
        self._network.send(self._process, peer, message, payload)

    def beat(self, peer: NodeId, message: Message) -> None:
        assert isinstance(message, Heartbeat | Gossip)
        self._network.beat(self._process, peer, message)

    def bytes_queued(self, peer: NodeId) -> int:
        return self._network.bytes_queued(self._process, peer)

    def bytes_received(self, peer: NodeId) -> int:
        return self._network.bytes_received(self._process, peer) or 0

    def is_reading(self, peer: NodeId) -> bool:
        return self._network.bytes_received(self._process, peer) is not None

    def reconnect(self, peer: NodeId) -> None:
        self._network.cut(self._process.id, peer)
