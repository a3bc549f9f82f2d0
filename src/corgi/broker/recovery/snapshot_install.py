"""Catching up by snapshot: who asks for slots that are no longer in a peer's log gets the peer's snapshot instead.

As a story: (1) a replica asks for a slot, or for a value, that the peer has let go; (2) the peer offers its durable
snapshot; (3) the replica asks for it piece by piece, so that it sets the pace, and reads it as it comes; (4) it writes
the state down as a snapshot of its own; (5) when that is durable, state, prefix and table of slots change in one
step. It votes all the while. Values that the state names and that are not here are fetched in the background
(``backfill``); a reader who wants one meanwhile has it fetched at once.

Invariant: a prefix moves to a snapshot's slot only when that snapshot is durable on this node.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from functools import partial

from corgi.base.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Position, Slot
from corgi.base.limits import KIB
from corgi.base.ports import Snapshots
from corgi.broker.context import NodeContext
from corgi.broker.election.failure_detector import FailureDetector
from corgi.broker.membership.local_groups import LocalGroups
from corgi.broker.membership.meta_sync import MetaSync
from corgi.broker.recovery.backfill import Backfill
from corgi.broker.recovery.catch_up import CatchUp
from corgi.broker.recovery.identity import Identity
from corgi.broker.recovery.replay import Replay
from corgi.broker.replication.applier import Applier
from corgi.broker.replication.group import Group
from corgi.broker.replication.submitter import Submitter
from corgi.broker.storage.repair import Repairs
from corgi.broker.storage.snapshots import Snapshotter
from corgi.broker.storage.values import Faulty, Values
from corgi.log.slots import Run
from corgi.log.snapshot import HEADER_BYTES, HOLDING, SLOTS, SectionReader, decode_header, decode_run
from corgi.paxos.messages import AskSnapshot, SnapshotOffer, SnapshotPart
from corgi.state.machine import Machine
from corgi.state.snapshot import Restorer

PART_BYTES = 256 * KIB
PARTS_MAX = 4  # on their way at once
ASK_AGAIN_S = 1.0  # after the last part that came; later each time, and if answers come twice for that
PATIENCE_MAX_S = 8.0
ASKS_MAX = 5  # without an answer; then another offer is waited for
READS_MAX = 8  # parts that are being read for peers at once
SLOT_WORTH_BYTES = KIB  # of a snapshot: to read, send, learn and apply the value of a slot costs about as much
NO_SNAPSHOT_S = 10.0  # none is asked for, instead of values, after one could not be had

NOWHERE = Position(-1)


class _Fetch:
    """A snapshot on its way here."""

    __slots__ = (
        "ahead", "asked_at", "asked_to", "asks", "group", "offset", "patience_s", "peer", "reader", "repeats", "rest",
        "restorer", "runs", "size", "slot", "whole",
    )  # fmt: skip

    def __init__(self, peer: NodeId, group: Group, groups: int, slot: Slot, size: int) -> None:
        self.peer = peer
        self.group = group
        self.slot = slot
        self.size = size
        self.offset = 0
        self.asked_at = 0.0  # or the last part came then
        self.asked_to = 0  # the offset up to which it was asked for
        self.ahead: dict[int, bytes] = {}  # parts that came before one that may be lost
        self.asks = 0  # since a part came
        self.patience_s = ASK_AGAIN_S
        self.repeats = 0  # questions that were asked again, less those that are known to have been needless
        self.rest = b""  # what was received of a section that is not whole yet
        self.reader: SectionReader | None = None  # from behind the header on
        self.restorer = Restorer(group.id, groups)
        self.runs: list[Run] = []
        self.whole = False

    def take(self, payload: Buffer) -> bool:
        """The next bytes; True if they were the last. Raises CorgiError "snapshot-damaged" or "unsupported-version"."""
        self.offset += len(payload)
        content = memoryview(self.rest + payload) if self.rest else memoryview(bytes(payload))
        at = 0
        if self.reader is None:
            if len(content) < HEADER_BYTES:
                self.rest = bytes(content)
                return False
            if decode_header(content)[:2] != (self.group.id, self.slot):
                raise CorgiError("snapshot-damaged", "a peer sent another snapshot than it offered")
            self.reader = SectionReader()
            at = HEADER_BYTES
        while (found := self.reader.take(content, at)) is not None:
            kind, body, at = found
            if kind == SLOTS:
                self.runs.append(decode_run(body))
            elif kind != HOLDING:
                self.restorer.take(kind, body)
        self.rest = bytes(content[at:])
        if self.reader.ended:
            self.restorer.finish()
            self.whole = True
        return self.whole


class SnapshotInstaller:
    """Serves snapshots to peers and takes them from peers, one at a time."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        submitter: Submitter,
        values: Values,
        applier: Applier,
        snapshots: Snapshotter,
        repairs: Repairs,
        local_groups: LocalGroups,
        replay: Replay,
        identity: Identity,
        backfill: Backfill,
        meta_sync: MetaSync,
        catch_up: CatchUp,
        port: Snapshots | None,
    ) -> None:
        self._ctx = ctx
        self._detector = detector
        self._submitter = submitter
        self._values = values
        self._applier = applier
        self._snapshots = snapshots
        self._repairs = repairs
        self._local_groups = local_groups
        self._replay = replay
        self._identity = identity
        self._backfill = backfill
        self._meta_sync = meta_sync
        self._port = port
        self._fetch: _Fetch | None = None
        self._offers: dict[GroupId, tuple[NodeId, SnapshotOffer]] = {}  # the last one of each other group
        self._serving: set[tuple[NodeId, GroupId, int]] = set()
        catch_up.absent = self.offer
        catch_up.newer = partial(self.offer, lean=True)
        catch_up.nearer = self.offer_if_less
        snapshots.on_reset = self.forget

    # -- serving ------------------------------------------------------------------------------------------------------

    def offer(self, peer: NodeId, group: GroupId, slot: Slot, *, lean: bool = False) -> bool:
        """``peer`` wanted to know this slot, and it cannot be told; a snapshot that covers it can. ``lean``: it has no
        room for values, and a snapshot spares it those that were let go since. True if it is offered one.

        Not while any value that it covers is missing here and may come from that peer: it may have voted for it, and
        would let that go. So it is asked first for all that is missing.
        """
        name = self._snapshots.durable[group]
        values = self._values
        if name is None or slot > name.slot or (values.is_local(group, slot) and not lean):
            return False
        if values.counting or group in self._backfill.unasked or self._repairs.may_get_from(peer, group, name.slot):
            return False
        self._ctx.network.send(peer, SnapshotOffer(group, name.slot, self._snapshots.sizes[group]))
        return True

    def offer_if_less(self, peer: NodeId, group: GroupId, slot: Slot) -> bool:
        """``peer`` wants to know this slot and very many behind it. True if it is offered a snapshot, because that is
        less than the values."""
        name = self._snapshots.durable[group]
        spared = 0 if name is None else name.slot - slot
        if spared < self._ctx.options.far_slots or spared * SLOT_WORTH_BYTES < self._snapshots.sizes[group]:
            return False
        offered = self.offer(peer, group, slot, lean=True)
        self._ctx.count("snapshots_preferred", int(offered))
        return offered

    def offer_fresh(self, peer: NodeId, group: Group, slot: Slot) -> None:
        """The group is to come to ``peer``, by a snapshot that covers this slot. Until there is one it asks again."""
        name = self._snapshots.durable[group.id]
        if name is not None and name.slot >= slot:
            self._ctx.network.send(peer, SnapshotOffer(group.id, name.slot, self._snapshots.sizes[group.id]))
        elif group.machine.applied >= slot:
            self._snapshots.demand(group.id)

    def on_ask(self, sender: NodeId, message: AskSnapshot, group: Group) -> None:
        name = self._snapshots.durable[group.id]
        key = (sender, group.id, message.offset)
        if group.absent:  # it was offered before it went
            self._ctx.network.send(sender, SnapshotPart(group.id, message.slot, message.offset))
            return
        if name is None or self._port is None or key in self._serving or len(self._serving) >= READS_MAX:
            return
        if name.slot != message.slot:  # a newer one has taken its place: begin again with that
            self._ctx.network.send(sender, SnapshotOffer(group.id, name.slot, self._snapshots.sizes[group.id]))
            return
        self._serving.add(key)

        def read(found: bytes | CorgiError) -> None:
            self._serving.discard(key)
            if not isinstance(found, CorgiError):
                self._ctx.network.send(sender, SnapshotPart(group.id, message.slot, message.offset), found)

        self._port.read(name, message.offset, PART_BYTES, read)

    # -- taking -------------------------------------------------------------------------------------------------------

    def on_offer(self, sender: NodeId, message: SnapshotOffer, group: Group) -> None:
        """Begin to fetch, unless this node is as far, or is fetching something."""
        fetch = self._fetch
        if self._port is None or not self._is_of_use(group, message.slot) or message.size < 0:
            return
        if fetch is not None and not (fetch.group is group and fetch.peer == sender and message.slot > fetch.slot):
            if fetch.group is not group:
                self._offers[group.id] = (sender, message)
            return
        if fetch is not None and fetch.whole:
            return  # it is being written
        self._fetch = _Fetch(sender, group, self._ctx.options.first_groups, message.slot, message.size)
        self._ctx.note("snapshot-wanted", group.id, f"slot {message.slot} of node {sender}, {message.size} bytes")
        self._ask(self._fetch)

    def _is_of_use(self, group: Group, slot: Slot) -> bool:
        if not group.absent:
            return slot > group.machine.applied
        fresh = self._identity.fresh_ballot(group.id)
        return fresh is not None and slot >= fresh[1]

    def peer_connected(self, peer: NodeId) -> None:
        """What was on its way from there is lost: ask for it again."""
        fetch = self._fetch
        if fetch is not None and fetch.peer == peer and not fetch.whole:
            fetch.asked_to = fetch.offset
            fetch.ahead.clear()
            fetch.asked_at = 0.0

    def on_part(self, sender: NodeId, message: SnapshotPart, payload: memoryview) -> None:
        """Raises CorgiError "snapshot-damaged": the link is cut, and another peer may do better."""
        fetch = self._fetch
        if fetch is None or (sender, message.group) != (fetch.peer, fetch.group.id) or fetch.whole:
            return
        if message.slot != fetch.slot or not fetch.offset <= message.offset < fetch.asked_to:
            if message.slot == fetch.slot and fetch.repeats:
                fetch.repeats -= 1
                fetch.patience_s = min(2 * fetch.patience_s, PATIENCE_MAX_S)
            return  # an answer to a question that was asked twice: the link is slow
        if message.offset > fetch.offset:
            if len(fetch.ahead) < PARTS_MAX and len(payload) <= PART_BYTES:
                fetch.ahead[message.offset] = bytes(payload)
            return
        part: Buffer | None = payload
        while part is not None:
            if not part:
                self._give_up(fetch)  # it ends here, and is not whole
                return
            try:
                whole = fetch.take(part)
            except CorgiError:
                self._give_up(fetch)
                raise
            self._ctx.count("snapshot_bytes_received", len(part))
            if whole:
                self._keep(fetch)
                return
            part = fetch.ahead.pop(fetch.offset, None)
        fetch.asks = 0
        fetch.asked_at = self._ctx.clock.now()
        self._ask_on(fetch)

    def tick(self, now: float) -> None:
        """Ask again, write what is whole."""
        fetch = self._fetch
        if fetch is not None and (fetch.whole or fetch.slot <= fetch.group.machine.applied):
            self._keep(fetch)
        elif fetch is not None and now >= fetch.asked_at + fetch.patience_s * (1 + fetch.asks):
            if not self._detector.linked(fetch.peer):
                self._fetch = None
            elif fetch.asks >= ASKS_MAX:
                self._give_up(fetch)
            else:
                self._ask(fetch)
        if self._fetch is None and self._offers:
            group_id, (peer, offer) = self._offers.popitem()
            if self._detector.linked(peer):
                self.on_offer(peer, offer, self._ctx.groups[group_id])

    def forget(self, group: Group) -> None:
        """The group begins from nothing: what is on its way was asked for before."""
        self._offers.pop(group.id, None)
        self._backfill.forget(group.id)
        if self._fetch is not None and self._fetch.group is group:
            self._fetch = None

    def _give_up(self, fetch: _Fetch) -> None:
        """It cannot be had. Where values can be had, they are asked for, for a while."""
        self._fetch = None
        fetch.group.replica.learner.no_snapshot_until = self._ctx.clock.now() + NO_SNAPSHOT_S

    def _ask(self, fetch: _Fetch) -> None:
        """For the next part, which may be lost. Not for those behind it: on a slow link all are on their way, and would
        wait behind what is asked for again."""
        fetch.asks += 1
        fetch.asked_at = self._ctx.clock.now()
        if fetch.offset < fetch.asked_to:
            fetch.repeats += 1
            self._ctx.network.send(fetch.peer, AskSnapshot(fetch.group.id, fetch.slot, fetch.offset))
        else:
            self._ask_on(fetch)

    def _ask_on(self, fetch: _Fetch) -> None:
        """Ask for as many parts as may be on their way, in order; for one at least, also where it should end."""
        until = min(fetch.size, fetch.offset + PARTS_MAX * PART_BYTES)
        while fetch.asked_to < until or fetch.asked_to == fetch.offset:
            self._ctx.network.send(fetch.peer, AskSnapshot(fetch.group.id, fetch.slot, fetch.asked_to))
            fetch.asked_to += PART_BYTES

    def _keep(self, fetch: _Fetch) -> None:
        """Write the state down, as soon as no other snapshot is being written."""
        group = fetch.group
        if not self._is_of_use(group, fetch.slot):
            self._fetch = None  # the log got there first
        elif not self._snapshots.busy:
            machine = Machine(group.id, self._ctx.options.first_groups)
            fetch.restorer.adopt_into(machine)
            machine.take_appended()
            runs = self._local_runs(fetch)
            self._snapshots.keep(group, machine, runs, partial(self._install, fetch))

    def _local_runs(self, fetch: _Fetch) -> Iterator[Run]:
        """The peer's table with this node's places: of slots that it had applied; the others are not here.

        What was learned and is not on disk yet has no place: another value, voted for before, lies where it seems to.
        """
        group, table, values = fetch.group, fetch.group.slots, self._values
        for run in fetch.runs:
            mine = Run(run.first, array("q", (-1,)) * len(run.positions), run.lengths[:])
            for i in range(min(len(mine.positions), group.machine.applied + 1 - run.first)):
                slot = Slot(run.first + i)
                position = table.position(slot)
                if values.space.holds(position) and not values.on_its_way(group.id, slot):
                    mine.positions[i] = position
            yield mine

    def _votes(self, fetch: _Fetch) -> dict[Slot, Faulty]:
        """Where votes lie that the snapshot overtakes."""
        group = fetch.group
        found: dict[Slot, Faulty] = {}
        for slot, vote in group.replica.acceptor.votes.items():
            position = group.slots.position(slot)
            if slot <= fetch.slot and vote.durable and vote.value is not None and position >= 0:
                found[slot] = Faulty(position, len(vote.value), vote.ballot, proven=False)
        return found

    def _install(self, fetch: _Fetch) -> None:
        """The snapshot is durable: from now on this is the group's state."""
        ctx, group, slot = self._ctx, fetch.group, fetch.slot
        self._fetch = None
        if slot <= group.machine.applied:
            return  # the log got there first, and the snapshot is as good as one of its own
        replica, votes = group.replica, self._votes(fetch)
        for run in self._local_runs(fetch):
            group.slots.load(run)
        fetch.restorer.adopt_into(group.machine)
        index = [part for log in group.machine.partitions.values() for part in log.held()]
        self._values.begin_from(group.id, slot, index, votes, known=replica.prefix)
        lost = Ballot(0) if replica.proposer.tenure is None else replica.proposer.tenure.ballot
        replica.learner.begin_from(slot)
        if group.absent:
            self._local_groups.arrived(group)
        group.update_replica_set()
        self._replay.overtaken(group)
        self._meta_sync.applied()
        self._submitter.settle_from_snapshot(group)
        self._applier.state_replaced(group)
        replica.learned(lost)
        for voted in votes:
            if voted in self._values.faulty[group.id]:
                self._repairs.want(group.id, voted)
        self._backfill.unasked.add(group.id)
        ctx.count("snapshot_installs")
        ctx.note("snapshot-installed", group.id, f"slot {slot}, {group.slots.missing} values to come")
