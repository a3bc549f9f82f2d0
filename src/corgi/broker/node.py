"""One node: facts come in, the groups, the log and the clients are told. Still pure: ports do all input and output.

The way of a write: ``client_request`` → requests validate → ``submit`` → at the end of the loop turn ``flush`` merges
what waits into one value per group → replica: own disk and the peers at once → ``log_synced`` and Accepted messages
count votes → ``chosen`` applies → the origin's waiter answers its client. ``runtime`` and the simulator drive the same
object; nothing here blocks or starts a task.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import msgspec

from corgi.base import errors, levels
from corgi.base.command import Buffer, CommandKind, encode_command, encode_value, iter_commands
from corgi.base.errors import CorgiError, check
from corgi.base.ids import Ballot, GroupId, NodeId, Slot, TopicId, make_origin
from corgi.base.limits import ECHO_APART_S, GROUPS_MAX, UNWRITTEN_BYTES_MAX
from corgi.base.ports import (
    ClientSession,
    Clock,
    FaultyRecord,
    Hole,
    LogRecord,
    Message,
    Network,
    Random,
    RecordKind,
    Snapshots,
    Wal,
)  # fmt: skip
from corgi.base.replica_sets import may_change_set
from corgi.broker.election.failure_detector import Detector
from corgi.broker.election.gossip import Gossiping
from corgi.broker.election.heartbeats import Beats
from corgi.broker.election.leadership import Leadership
from corgi.broker.election.timekeeper import Timekeeper
from corgi.broker.membership.announcements import Announcements
from corgi.broker.membership.feature_levels import FeatureLevels
from corgi.broker.membership.local_groups import Holdings
from corgi.broker.membership.meta_sync import OF_NODES, MetaSync
from corgi.broker.membership.replica_sets import ReplicaSets
from corgi.broker.membership.roster import META_GROUP, Roster
from corgi.broker.options import NodeOptions
from corgi.broker.overdue import Overdue
from corgi.broker.recovery.backfill import Backfill
from corgi.broker.recovery.catch_up import CatchUp
from corgi.broker.recovery.identity import Identity
from corgi.broker.recovery.replay import Replay
from corgi.broker.recovery.witness import Witness
from corgi.broker.replication.apply_queue import Applying
from corgi.broker.replication.group import Group
from corgi.broker.replication.outgoing import Outgoing
from corgi.broker.replication.peer_dispatch import PeerDispatch
from corgi.broker.replication.proposals import Proposals
from corgi.broker.requests import Requests
from corgi.broker.service.host import Taker
from corgi.broker.service.steps import Steps
from corgi.broker.services import Services
from corgi.broker.status import status_reply
from corgi.broker.storage.disk_space import Room
from corgi.broker.storage.repair import Repairs
from corgi.broker.storage.scrub import Scrubber
from corgi.broker.storage.snapshots import Snapshotting
from corgi.broker.storage.values import Values
from corgi.paxos.messages import PEER_VERSION, Heartbeat, PeerMessage
from corgi.paxos.quorum import NOBODY, Members
from corgi.paxos.replica import Replica
from corgi.state.catalog import Catalog
from corgi.state.machine import Machine
from corgi.state.outcomes import Outcome
from corgi.wire.messages import StatusReply

EVENTS_MAX = 1000


class Node:
    """See the module. Everything runs on one thread; ``flush`` ends each batch of facts."""

    def __init__(
        self,
        options: NodeOptions,
        clock: Clock,
        random: Random,
        wal: Wal,
        network: Network,
        snapshots: Snapshots | None = None,
    ) -> None:
        check(options.node in options.members, "the node is one of the members")
        self.options = options
        self.clock = clock
        self.random = random
        self.wal = wal
        self.network = network
        self.counters: dict[str, float] = {}
        self._started_at = clock.now()
        self.events: deque[tuple[float, str, int, str]] = deque(maxlen=EVENTS_MAX)
        self.started = False
        self.stopped = False
        self.stopping = False
        self.turns_ended = 0  # what was submitted under one number leaves together
        self.origin = make_origin(options.node, options.boot)
        self.detector = Detector(options.node, options.members, options.suspicion_s, clock)
        self.gossip = Gossiping(self)
        self.timekeeper = Timekeeper(self)
        self.wall_ms = self.timekeeper.now_ms  # for all that is written down; the clock's is one machine's belief
        self.room = Room(self)
        self.repairs = Repairs(self)
        self.backfill = Backfill(self)
        self.values = Values(options.all_groups, wal, options.tail_bytes_max, self.repairs.want)
        self.catch_up = CatchUp(self.values, network, options.chunk_bytes)
        self.group_added: Callable[[Group], None] = lambda _: None  # for whoever watches the groups
        self.incarnations: dict[NodeId, bytes] = {}
        self.groups = [self._new_group(GroupId(number), options.first_replicas) for number in range(options.all_groups)]
        self.meta = Catalog(self.groups[META_GROUP].machine)
        self.meta_sync = MetaSync(self)
        self.holdings = Holdings(self)
        self.announcements = Announcements(self)
        self.identity = Identity(self)
        self.witness = Witness(self, self.identity)
        self.levels = FeatureLevels(self)
        self.replay = Replay(self)
        self.applying = Applying(self)
        self.scrubber = Scrubber(self)
        self.dispatch = PeerDispatch(self)
        self.steps = Steps(self.later)
        self.replica_sets = ReplicaSets(self)
        self.services = Services(self)
        self.requests = Requests(self.services.registered, self.meta, self.count, self.counters)
        self.outgoing = Outgoing(self)
        self.leadership = Leadership(self)
        self.roster = Roster(self)
        self.snapshots = Snapshotting(self, snapshots)
        self.durable_to = self._written_to = 0  # position of the last record on a group; NODE ones tell of other logs
        self._recovering = True
        self._applied: set[int] = set()
        self._gathering: list[Proposals] = []  # of groups for which batches were gathered in this turn
        self._submitted = False
        self._more = False
        self._later: list[Callable[[], None]] = []
        self._wake = self._advanced_at = clock.now()
        self._beats = Beats(self)
        self._overdue = Overdue(self)

    def _new_group(self, number: GroupId, founders: tuple[NodeId, ...]) -> Group:
        options = self.options
        replica = Replica(number, options.node, Members(founders or (NOBODY,)), self)
        replica.acceptor.chunk_bytes = options.chunk_bytes
        replica.acceptor.lazy = options.is_memory(number)
        replica.learner.far_slots = options.far_slots
        replica.proposer.followers.window_bytes = 2 * options.flight_bytes_max
        replica.proposer.followers.hold(founders)
        proposals = Proposals(number, self.origin, self.count, options.value_bytes_max)
        group = Group(number, replica, Machine(number, options.first_groups), proposals, self.values)
        group.founders = founders
        return group

    def add_groups(self, count: int) -> None:
        """Have so many groups at least: `__meta`, a snapshot or the log tells of further ones."""
        for number in map(GroupId, range(len(self.groups), count)):
            self.options = replace(self.options, further_groups=self.options.further_groups + 1)
            self.values.add_group()
            self.groups.append(self._new_group(number, ()))
            self.groups[number].replica.learner.damaged = self.groups[META_GROUP].replica.learner.damaged
            self.snapshots.add_group(number)
            self.identity.peer_marks.add_group()
            self.identity.added(number)
            self.count("groups_added")
            self.group_added(self.groups[number])

    # -- recovery -------------------------------------------------------------------------------------------------

    def recover(self, record: LogRecord | Hole) -> None:
        """Take what the disk scan finds, in order, before ``start``. Raises CorgiError "log-damaged"."""
        if isinstance(record, Hole):
            self.identity.recover_hole(record)
            return
        if isinstance(record, FaultyRecord):
            self.count("damaged_records")
        if record.kind is RecordKind.NODE:
            (self.meta_sync if record.group == OF_NODES else self.identity).recover(record)
        elif record.kind is not RecordKind.CLOSE:
            self.durable_to = max(self.durable_to, record.position)
            if len(self.groups) <= record.group < GROUPS_MAX and self.options.level >= levels.REPLICA_SETS:
                self.add_groups(record.group + 1)
            if not 0 <= record.group < len(self.groups):
                what = f"the log tells of group {record.group}, this node has {len(self.groups)}"
                raise CorgiError("log-damaged", what)
            if self.groups[record.group].absent or 0 <= record.position < self.snapshots.void_before[record.group]:
                self.groups[record.group].replica.recover_promise(record)
                return
            if record.kind is RecordKind.STORE:
                self.snapshots.stored(record)
                return
            if self.values.placed(record):
                self.snapshots.moved(record.group)
            self.groups[record.group].replica.recover(record)

    def start(self) -> None:
        """The scan is over: begin to take part."""
        self._recovering = False
        self.applying.flush()
        for group in self.groups:
            group.machine.take_appended()
            own = group.machine.windows.get(self.options.node)
            if own is not None and own.origin >= self.origin:
                self.outgoing.renew_origin(own.origin)
        self._applied.clear()
        self.meta.follow()
        self.roster.look_at_groups()
        self.roster.look()
        self.holdings.start()
        self.started = True
        self.identity.start()
        self.snapshots.start()
        self.repairs.start()
        self.replay.start()
        self._wake = self.clock.now()

    def group_states(self) -> list[LogRecord]:
        """What a new WAL segment has to know: a state record per group, and what the node knows of disks."""
        states = [group.replica.state_record() for group in self.groups]
        return [*states, *self.identity.records(), *self.meta_sync.records()]

    # -- facts ----------------------------------------------------------------------------------------------------

    def peer_connected(self, peer: NodeId, incarnation: bytes, version: int = PEER_VERSION) -> None:
        """The data connection to ``peer`` is up; ``version`` is what both speak."""
        if peer not in self.detector.peers:
            return  # it was removed just now
        self.incarnations[peer] = incarnation
        self.detector.connected(peer)
        self.announcements.tell(peer)
        self.gossip.peer_connected(peer)
        self.identity.peer_connected(peer)
        self.repairs.peer_connected(peer, version)
        self.levels.peer_connected(peer, version)
        self.services.questions.peer_connected(peer, version)
        self.snapshots.installs.peer_connected(peer)
        for group in self.groups:
            group.replica.peer_connected(peer)
        self.beat_soon()

    def peer_lost(self, peer: NodeId) -> None:
        """The data connection to ``peer`` broke."""
        if peer not in self.detector.peers:
            return
        self.note("peer-lost", GroupId(0), f"node {peer}")
        self.detector.lost(peer)
        self.levels.peer_lost(peer)
        for group in self.groups:
            group.proposals.peer_lost(peer)
            group.replica.peer_lost(peer)
        self.services.questions.peer_lost(peer)

    def peer_message(self, peer: NodeId, message: PeerMessage, payload: memoryview) -> None:
        """A message on the data connection. Raises CorgiError "malformed-frame" if it makes no sense: drop the link."""
        if peer not in self.detector.peers:
            return
        self.detector.heard(peer)
        self.dispatch.received(peer, message, payload)

    def heartbeat(self, peer: NodeId, message: Heartbeat) -> bool:
        """Whether the turn has to be ended by ``flush``, and the next deadline be asked for: mostly nothing is new."""
        if peer not in self.detector.peers:
            return False
        news = message.asks or not self.detector.linked(peer)
        self.detector.beat(peer, message)
        if self.identity.peer_marks.beaten(peer, message.durable_to):
            news = True
        if message.asks:
            self.beat_soon(ECHO_APART_S)
        for lead in message.leads:
            if not 0 <= lead.group < len(self.groups):
                continue
            group = self.groups[lead.group]
            if group.proposals.queued:  # a leader that was out of touch may serve again
                news = True
            replica = group.replica
            if group.absent or (lead.learner and replica.acceptor.lazy):  # which may know what members have given up
                continue
            if replica.heard_of(peer, lead.ballot, lead.prefix, lives=self.detector.fresh(lead.quorum_age_ms)):
                news = True
            if lead.quorum_age_ms < 0 and replica.leader == peer:
                news = True
                replica.leader_denies(peer, lead.ballot)
        return news

    def log_synced(self, records: Sequence[LogRecord]) -> None:
        """These records are durable, and what was written before: their messages leave, their votes count."""
        self.durable_to = max(self.durable_to, self._written_to)
        for record in records:
            if record.kind is RecordKind.NODE:
                (self.meta_sync if record.group == OF_NODES else self.identity).durable(record)
                continue
            self.durable_to = max(self.durable_to, record.position)
            if record.kind is RecordKind.STORE:
                self.snapshots.stored(record)
                continue
            self._took_place(record)

    def log_written(self, records: Sequence[LogRecord]) -> None:
        """These lazy records are written, and not yet durable: votes in memory groups, which count."""
        for record in records:
            self._written_to = record.position
            self._took_place(record)

    def _took_place(self, record: LogRecord) -> None:
        if record.group in self.holdings.unmarked:
            self.groups[record.group].replica.acceptor.durable(record)
            return  # it is of before the group was given up
        if self.values.placed(record):
            self.snapshots.moved(record.group)
        if record.release is not None:
            peer, message = record.release
            self.network.send(peer, message)
        self.groups[record.group].replica.durable(record)

    def log_full(self, full: bool) -> None:
        """The disk has no room for the next segment (or has again)."""
        self.room.full = full
        self.room.look()
        self.beat_soon()
        self.note("disk-full" if full else "disk-has-room", GroupId(0))

    def loop_lag(self, seconds: float) -> None:
        """The driver's loop stood still that long; silence of the peers in that time proves nothing."""
        self.detector.loop_lagged(seconds)

    def client_request(self, session: ClientSession, correlation: int, message: Message, payload: memoryview) -> None:
        self.requests.received(session, correlation, message, payload)

    def client_closed(self, session: ClientSession) -> None:
        self.requests.session_closed(session)

    def client_drained(self, session: ClientSession) -> None:
        self.requests.session_drained(session)

    # -- time -----------------------------------------------------------------------------------------------------

    def next_deadline(self) -> float | None:
        """When ``advance`` must be called at the latest (monotonic seconds)."""
        request_deadline = self.requests.next_deadline()
        deadline = min(self._wake, self._beats.at, self.scrubber.next_deadline(), self.outgoing.due, self.backfill.due)
        if request_deadline is not None and request_deadline < deadline:
            deadline = request_deadline
        if deadline < self._advanced_at:
            self._overdue.look(deadline, self._advanced_at)
        return deadline

    def advance(self) -> None:
        """Run what is due."""
        now = self._advanced_at = self.clock.now()
        self.detector.own_disk(self.wal.unsynced_age())
        if now >= self._beats.at:
            self.gossip.advance(now)
            self._beats.send(now)
            self._wake = now
            self.outgoing.retry_forwards(now)
            self.leadership.check(now)
            self.levels.look(now)
            if self.announcements.spread:
                self.announcements.advance(now)
                self.holdings.advance(now)
        if now >= self.backfill.due:
            self.backfill.advance(now)
            self.repairs.tick(now)
        if now >= self._wake:
            self._wake = float("inf")
            for group in self.groups:
                if not group.absent:
                    group.replica.tick(now)
                if len(group.proposals):
                    reason = errors.NO_QUORUM if group.replica.route() == 0 else errors.TIMEOUT
                    group.proposals.expire(now, reason)
            self.identity.tick(now)
            self.repairs.tick(now)
            self.replay.tick(now)
        self.requests.advance(now)
        self.snapshots.advance(now)
        self.scrubber.advance(now)

    def beat_soon(self, apart_s: float = 0.0) -> None:
        """Let the next heartbeat leave now, or when the last one was sent so long ago."""
        self._beats.soon(apart_s)
        self.wake_at(self._beats.at)

    def wake_at(self, when: float) -> None:
        if when < self._wake:
            self._wake = when

    # -- the end of a turn ----------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Propose or forward what waits, tell what became chosen, answer and push."""
        self.turns_ended += 1
        self._submitted = False
        if self._gathering:
            for proposals in self._gathering:
                proposals.close()
            self._gathering.clear()
        for group in self.outgoing.in_turn(self.groups):
            if group.proposals.line.waiting or group.foreign.line.waiting:
                self.outgoing.move(group)
            if group.told_to:
                self.outgoing.tell_outcomes(group)
        if self.applying:
            self._submitted = True  # who waited for that goes out in the next turn
        self.applying.flush()
        if self.announcements.spread:
            self._tell_remote()
        later, self._later = self._later, []
        for call in later:
            call()
        if self._applied:
            applied, self._applied = self._applied, set()
            if META_GROUP in applied:
                self.roster.look()
            for number in sorted(applied):
                self.requests.applied(self.groups[number])
        self.requests.flush()
        self._more = self.snapshots.flush()

    def _tell_remote(self) -> None:
        """What became of commands of nodes that do not hold their groups."""
        for group in self.holdings.here:
            if group.remote:
                for peer, told in group.remote.take(group.id, group.machine):
                    self.network.send(peer, told)

    @property
    def unflushed(self) -> bool:
        """Whether ``flush`` itself caused work that only the next ``flush`` does: call it again in the next turn."""
        return self._submitted or self._more or bool(self._later or self.applying)

    # -- what the broker's parts use ------------------------------------------------------------------------------

    def submit(
        self,
        group: GroupId,
        kind: CommandKind,
        body: Buffer,
        done: Callable[[Outcome], None],
        *,
        timeout_s: float,
        leader_ack: Callable[[], None] | None = None,
        makes_room: bool = False,
    ) -> None:
        """Have a command chosen and applied; ``done`` is called exactly once, never before this returns.

        The outcome's error is 0, what apply decided, or TIMEOUT (unknown), NO_QUORUM, OVERLOADED, DISK_FULL.
        ``leader_ack`` is called when this node leads and the command is on its own disk. ``makes_room``: it goes out
        also when the disks are full.
        """
        proposals = self.groups[group].proposals
        self._submitted = True
        error = errors.OK
        if group in self.room.restricted and not (makes_room and self.room.any):
            error = errors.DISK_FULL
        elif proposals.full:
            error = errors.OVERLOADED
        if error:
            self._later.append(lambda: done(Outcome(self.origin, 0, error, (), -1)))
            return
        proposals.submit(kind, body, done, self.clock.now() + timeout_s, leader_ack)

    def append(
        self, group: GroupId, topic: TopicId, partition: int, batch: memoryview, taker: Taker, *, timeout_s: float
    ) -> None:
        """As ``submit`` for a small batch, which shares a command with others of this turn."""
        proposals = self.groups[group].proposals
        gathering = proposals.gathering
        if gathering is None or not gathering.takes(timeout_s):
            if group in self.room.restricted or proposals.full:  # refused there
                self.submit(group, CommandKind.DATA, b"", partial(taker.appended, at=0), timeout_s=timeout_s)
                return
            self._submitted = True
            gathering = proposals.gather(timeout_s, self.clock.now() + timeout_s)
            self._gathering.append(proposals)
        gathering.add(topic, partition, bytes(batch), taker)

    def later(self, call: Callable[[], None]) -> None:
        """Call this at the end of the turn."""
        self._later.append(call)

    def group_of(self, topic: TopicId, partition: int) -> GroupId:
        """The group of a partition. Raises CorgiError "unknown-topic" or "unknown-partition"."""
        return self.meta.topics.group_of(topic, partition)

    def status(self) -> StatusReply:
        """One look at the node for people, and counters for programs."""
        return status_reply(self, self.clock.now() - self._started_at, self.requests.counters())

    def peer_status(self) -> list[tuple[NodeId, bool, float, float]]:
        """(node, connected, silent for seconds, clock offset in ms) of every peer."""
        return self.detector.status()

    def stop(self) -> None:
        """Begin a graceful stop: lead no more; ``stopped`` turns True when everything is handed over (3 s at most)."""
        self.stopping = True
        self.leadership.stop()
        self.requests.stopping()
        self.beat_soon()

    # -- Host: what the replicas ask ------------------------------------------------------------------------------

    def now(self) -> float:
        return self.clock.now()

    def jitter(self) -> float:
        return self.random.random()

    def round_s(self) -> float:
        return self.detector.round_s()

    def send(self, peer: NodeId, message: PeerMessage, payload: Buffer = b"") -> None:
        self.network.send(peer, message, payload)

    def persist(self, record: LogRecord) -> None:
        self.wal.append(record)

    def chosen(self, group: GroupId, slot: Slot, value: Buffer) -> None:
        self.values.chosen(group, slot, value)
        self.applying.chosen(group, slot, value)

    def chosen_unread(self, group: GroupId, slot: Slot) -> None:
        self.values.chosen_unread(group, slot)

    def readable(self, group: GroupId) -> Slot:
        return self.values.readable(group)

    def apply(self, group: GroupId, slot: Slot, value: Buffer) -> None:
        """The next value of the group."""
        found = self.groups[group]
        machine = found.machine
        epoch = machine.epoch
        outcomes = machine.apply(slot, value)
        self.values.applied(group, slot, machine.stored, machine.take_dropped())
        self.snapshots.work.applied(group, len(outcomes))
        if may_change_set(value):
            found.look_at_set()
            self.announcements.spread = True
        if machine.level > levels.NEWEST:
            what = f"group {group} is at feature level {machine.level}, this release knows {levels.NEWEST}"
            raise CorgiError("unsupported-version", what, hint="start the newer release of this node again")
        if self._recovering:
            return
        if group == META_GROUP:
            self.meta_sync.applied()
        own = machine.windows.get(self.options.node)
        if own is not None and own.origin > self.origin:
            self.outgoing.renew_origin(own.origin)
        self._applied.add(group)
        origin = self.origin
        settle = found.proposals.settle
        if self.announcements.spread and found.remote:
            found.remote.applied(outcomes)
        for outcome in outcomes:
            if outcome.origin == origin:
                settle(outcome)
            elif found.foreign:
                found.foreign.applied(outcome.origin, outcome.counter)
        if machine.epoch != epoch:
            self._epoch_applied(found, value)

    def meta_changed(self) -> None:
        """Another node has told of topics or nodes."""
        self._applied.add(META_GROUP)

    def state_replaced(self, group: Group) -> None:
        """The group's state is that of a peer's snapshot."""
        self._applied.add(group.id)
        self._submitted = True
        self.later(lambda: self._leader_changed(group))

    def _epoch_applied(self, group: Group, value: Buffer) -> None:
        for command in iter_commands(value):
            if command.kind == CommandKind.EPOCH:
                if group.replica.tenure is None:
                    group.remote.forget()
                _, ballot = msgspec.msgpack.decode(command.body, type=tuple[int, int])
                group.proposals.new_leader(Ballot(ballot))
        self._later.append(lambda: self._leader_changed(group))

    def _leader_changed(self, group: Group) -> None:
        self.announcements.look()
        self.witness.epoch_applied(group.id)
        self.requests.leader_changed(group)

    def epoch_value(self, group: GroupId, ballot: Ballot) -> bytes:
        proposals = self.groups[group].proposals
        body = msgspec.msgpack.encode((self.options.node, ballot))
        command = encode_command(CommandKind.EPOCH, self.origin, proposals.foreign_id(), proposals.settled_mark(), body)
        return encode_value(self.wall_ms(), [command])

    def noop_value(self) -> bytes:
        return encode_value(self.wall_ms(), [])

    def in_memory(self, group: GroupId, slot: Slot) -> Buffer | None:
        return self.values.in_memory(group, slot)

    def linked(self, peer: NodeId) -> bool:
        return self.detector.linked(peer)

    def serves(self, leader: NodeId, group: GroupId, ballot: Ballot) -> bool:
        return self.detector.linked(leader) and not self.detector.out_of_touch(leader, group, ballot)

    def prepares(self, group: GroupId, leader: NodeId, ballot: Ballot, *, forced: bool) -> None:
        self.count("prepares")
        if not forced and leader not in (0, self.options.node):
            why, detail = self.detector.doubt(leader, group, ballot)
            self.count(f"leaders_lost_{why}")
            self.note("leader-lost", group, f"node {leader}, {detail}")

    def leader_lives(self, group: GroupId, ballot: Ballot) -> bool:
        return ballot != 0 and self.detector.fresh(self.leader_age_ms(self.groups[group]))

    def leader_age_ms(self, group: Group) -> int:
        """How long ago the group's leader had a majority, as far as this node knows; -1: nobody leads."""
        replica, age_ms = group.replica, self.detector.leader_age_ms
        leads, members = replica.tenure is not None, replica.members
        return age_ms(group.id, replica.ballot, self_leads=leads, heard_at=replica.leader_heard_at, members=members)

    def relays(self, peer: NodeId, group: GroupId, ballot: Ballot) -> bool:
        return self.detector.relays(peer, group, ballot)

    def heard_all(self) -> bool:
        return self.detector.heard_all()

    def may_lead(self, group: GroupId) -> bool:
        return self.leadership.fit_for(group) and not self.replay.behind(group)

    def heirs(self, group: GroupId) -> list[NodeId]:
        return self.leadership.heirs_of(self.groups[group])

    def loss_accepted(self, group: GroupId, first: Slot) -> None:
        self.identity.unsynced_votes.used(group, first)

    def may_copy(self) -> bool:
        return self.room.for_copies()

    def writes_copies(self) -> bool:
        return self.values.unwritten_bytes > UNWRITTEN_BYTES_MAX

    def may_learn(self, value: Buffer) -> bool:
        return self.room.takes(value)

    def count(self, name: str, by: int = 1) -> None:
        self.counters[name] = self.counters.get(name, 0) + by

    def note(self, name: str, group: GroupId, detail: str = "") -> None:
        self.events.append((self.clock.now(), name, group, detail))
