"""Catching up from a snapshot, for a replica that needs slots which are no longer in its peer's log.

1. A replica requests a slot or a value that the peer has deleted.
2. The peer offers its durable snapshot.
3. The replica requests it piece by piece, which lets it set the pace, and decodes each piece on arrival.
4. It writes the state as a snapshot of its own.
5. When that is durable, the state, the prefix and the slot table are replaced in one step.

The replica keeps voting throughout. Values that the new state refers to are fetched in the background (``backfill``),
or immediately if a reader needs them.

Invariant: the prefix moves to a snapshot's slot only after that snapshot is durable on this node.
"""

from array import array
from collections.abc import Callable, Iterator
from functools import partial

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.base.limits import KIB
from corgi.base.ports import Snapshots
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.local_groups import LocalGroups
from corgi.broker.paxos_groups.values import Faulty, Values
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.recovery.backfill import Backfill
from corgi.broker.recovery.identity import Identity
from corgi.broker.recovery.replay import Replay
from corgi.broker.replication.applier import Applier
from corgi.broker.replication.submitter import Submitter
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.broker.storage.catch_up import CatchUp
from corgi.broker.storage.repair import Repairs
from corgi.broker.storage.snapshots import Snapshotter
from corgi.core.log.slots import Run
from corgi.core.log.snapshot import HEADER_BYTES, HOLDING, SLOTS, SectionReader, decode_header, decode_run
from corgi.core.paxos.messages import Learn
from corgi.core.paxos.node_messages import AskSnapshot, SnapshotOffer, SnapshotPart
from corgi.core.state.machine import Machine
from corgi.core.state.snapshots.snapshot_restore import Restorer

PART_BYTES = 256 * KIB
PARTS_MAX = 4  # in flight at once
ASK_AGAIN_S = 1.0  # timeout since the last part; grows with each retry, and when a retry causes a duplicate
PATIENCE_MAX_S = 8.0
UNANSWERED_MAX = 5  # unanswered requests before waiting for another offer
READS_MAX = 8  # concurrent reads for peers
SLOT_WORTH_BYTES = KIB  # reading, sending, learning and applying one slot costs about this many snapshot bytes
RENEW_AFTER_S = 10.0  # the minimum interval between snapshots that are taken for a peer with a full disk
NO_SNAPSHOT_S = 10.0  # after a failed download, values are requested instead for this long


class _Fetch:
    """A snapshot download."""

    __slots__ = (
        "ahead",
        "asked_at",
        "asked_to",
        "group",
        "offset",
        "patience_s",
        "peer",
        "reader",
        "repeats",
        "rest",
        "restorer",
        "runs",
        "size",
        "slot",
        "unanswered",
        "whole",
    )  # fmt: skip

    def __init__(self, peer: NodeId, group: Group, groups: int, slot: Slot, size: int) -> None:
        self.peer = peer
        self.group = group
        self.slot = slot
        self.size = size
        self.offset = 0
        self.asked_at = 0.0  # time of the last request or part
        self.asked_to = 0  # the offset up to which parts were requested
        self.ahead: dict[int, bytes] = {}  # parts that arrived before one that may be lost
        self.unanswered = 0  # requests since the last part arrived
        self.patience_s = ASK_AGAIN_S
        self.repeats = 0  # repeated requests, minus those known to have been unnecessary
        self.rest = b""  # the start of an incomplete section
        self.reader: SectionReader | None = None  # set once the header is read
        self.restorer = Restorer(group.id, groups)
        self.runs: list[Run] = []
        self.whole = False

    def take(self, payload: Buffer) -> bool:
        """Decode the next bytes and return whether they were the last.

        Raises CorgiError "snapshot-damaged" or "unsupported-version".
        """
        self.offset += len(payload)
        content = memoryview(self.rest + payload) if self.rest else memoryview(bytes(payload))
        at = 0
        if self.reader is None:
            if len(content) < HEADER_BYTES:
                self.rest = bytes(content)
                return False
            if decode_header(content)[:2] != (self.group.id, self.slot):
                raise CorgiError("snapshot-damaged", "a peer sent a different snapshot than it offered")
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
    """Serves snapshots to peers, and downloads one at a time from them."""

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
        meta_applied: Callable[[], None],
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
        self._meta_applied = meta_applied
        self._catch_up = catch_up
        self._port = port
        self._fetch: _Fetch | None = None
        self._offers: dict[GroupId, tuple[NodeId, SnapshotOffer]] = {}  # the latest offer for each other group
        self._serving: set[tuple[NodeId, GroupId, int]] = set()
        catch_up.absent = self.offer
        catch_up.newer = partial(self.offer, lean=True)
        catch_up.nearer = self.offer_if_less
        snapshots.on_reset = self.forget

    def peer_handlers(self) -> PeerHandlers:
        groups = self._ctx.groups
        return {
            Learn: lambda sender, m, _: self._on_learn(sender, m, groups[m.group]),
            SnapshotOffer: lambda sender, m, _: self.on_offer(sender, m, groups[m.group]),
            AskSnapshot: lambda sender, m, _: self.on_ask(sender, m, groups[m.group]),
            SnapshotPart: self.on_part,
        }

    # -- serving ------------------------------------------------------------------------------------------------------

    def _on_learn(self, sender: NodeId, message: Learn, group: Group) -> None:
        if message.arrives:
            self.offer_fresh(sender, group, message.first)
        else:
            self._catch_up.on_learn(sender, message, group.replica.prefix)

    def offer(self, peer: NodeId, group: GroupId, slot: Slot, *, lean: bool = False) -> bool:
        """Offer a snapshot to a peer that requested an unavailable slot. Return whether one was offered.

        With ``lean`` it is offered even if the slot is available: the peer is short of disk space, and a snapshot
        spares it the values deleted since. Nothing is offered while a covered value is missing here that this peer may
        have. The peer may have voted for it and would discard that vote, so it is first asked for all missing values.
        """
        name = self._snapshots.durable[group]
        values = self._values
        if lean and (name is None or slot > name.slot):
            self._renew_for_full_peer(group, slot)
        if name is None or slot > name.slot or (values.is_local(group, slot) and not lean):
            return False
        if values.counting or group in self._backfill.unasked or self._repairs.may_fetch_from(peer, group, name.slot):
            return False
        self._ctx.network.send(peer, SnapshotOffer(group, name.slot, self._snapshots.sizes[group]))
        return True

    def offer_if_less(self, peer: NodeId, group: GroupId, slot: Slot) -> bool:
        """Offer a snapshot to a peer that is far behind, if that is cheaper than the values. Return whether it was."""
        name = self._snapshots.durable[group]
        spared = 0 if name is None else name.slot - slot
        if spared < self._ctx.options.far_slots or spared * SLOT_WORTH_BYTES < self._snapshots.sizes[group]:
            return False
        offered = self.offer(peer, group, slot, lean=True)
        self._ctx.count("snapshots_preferred", int(offered))
        return offered

    def offer_fresh(self, peer: NodeId, group: Group, slot: Slot) -> None:
        """Offer a snapshot that covers ``slot`` to a peer that the group is moving to. The peer retries until one
        exists.
        """
        name = self._snapshots.durable[group.id]
        if name is not None and name.slot >= slot:
            self._ctx.network.send(peer, SnapshotOffer(group.id, name.slot, self._snapshots.sizes[group.id]))
        elif group.machine.applied >= slot:
            self._snapshots.demand(group.id)

    def _renew_for_full_peer(self, group: GroupId, slot: Slot) -> None:
        """Take a snapshot beyond ``slot``: a peer that cannot store that value needs one to reach a log start."""
        old = self._ctx.clock.now() - self._snapshots.taken_at[group] > RENEW_AFTER_S
        if old and self._ctx.groups[group].machine.applied >= slot:
            self._snapshots.demand(group)

    def on_ask(self, sender: NodeId, message: AskSnapshot, group: Group) -> None:
        name = self._snapshots.durable[group.id]
        key = (sender, group.id, message.offset)
        if group.is_absent:  # it was offered before the group was dropped
            self._ctx.network.send(sender, SnapshotPart(group.id, message.slot, message.offset))
            return
        if name is None or self._port is None or key in self._serving or len(self._serving) >= READS_MAX:
            return
        if name.slot != message.slot:  # a newer snapshot has replaced it: start again with that one
            self._ctx.network.send(sender, SnapshotOffer(group.id, name.slot, self._snapshots.sizes[group.id]))
            return
        self._serving.add(key)

        def read(found: bytes | CorgiError) -> None:
            self._serving.discard(key)
            if not isinstance(found, CorgiError):
                self._ctx.network.send(sender, SnapshotPart(group.id, message.slot, message.offset), found)

        self._port.read(name, message.offset, PART_BYTES, read)

    # -- downloading ---------------------------------------------------------------------------------------------------

    def on_offer(self, sender: NodeId, message: SnapshotOffer, group: Group) -> None:
        """Start a download, unless the snapshot is of no use or another download is running."""
        fetch = self._fetch
        if self._port is None or not self._is_useful(group, message.slot) or message.size < 0:
            return
        if fetch is not None and not (fetch.group is group and fetch.peer == sender and message.slot > fetch.slot):
            if fetch.group is not group:
                self._offers[group.id] = (sender, message)
            return
        if fetch is not None and fetch.whole:
            return  # the previous one is being written
        self._fetch = _Fetch(sender, group, self._ctx.options.first_groups, message.slot, message.size)
        self._ctx.note("snapshot-wanted", group.id, f"slot {message.slot} of node {sender}, {message.size} bytes")
        self._ask(self._fetch)

    def _is_useful(self, group: Group, slot: Slot) -> bool:
        if not group.is_absent:
            return slot > group.machine.applied
        fresh = self._identity.fresh_ballot(group.id)
        return fresh is not None and slot >= fresh[1]

    def peer_connected(self, peer: NodeId) -> None:
        """Request again the parts that were lost with the previous connection."""
        fetch = self._fetch
        if fetch is not None and fetch.peer == peer and not fetch.whole:
            fetch.asked_to = fetch.offset
            fetch.ahead.clear()
            fetch.asked_at = 0.0

    def on_part(self, sender: NodeId, message: SnapshotPart, payload: memoryview) -> None:
        """Process a part. Raises CorgiError "snapshot-damaged", which drops the connection so that another peer is
        tried.
        """
        fetch = self._fetch
        if fetch is None or (sender, message.group) != (fetch.peer, fetch.group.id) or fetch.whole:
            return
        if message.slot != fetch.slot or not fetch.offset <= message.offset < fetch.asked_to:
            if message.slot == fetch.slot and fetch.repeats:
                fetch.repeats -= 1
                fetch.patience_s = min(2 * fetch.patience_s, PATIENCE_MAX_S)
            return  # the reply to a repeated request: the link is slow
        if message.offset > fetch.offset:
            if len(fetch.ahead) < PARTS_MAX and len(payload) <= PART_BYTES:
                fetch.ahead[message.offset] = bytes(payload)
            return
        part: Buffer | None = payload
        while part is not None:
            if not part:
                self._give_up(fetch)  # the snapshot ends prematurely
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
        fetch.unanswered = 0
        fetch.asked_at = self._ctx.clock.now()
        self._request_parts(fetch)

    def tick(self, now: float) -> None:
        """Retry timed-out requests, and write a completed download."""
        fetch = self._fetch
        if fetch is not None and (fetch.whole or fetch.slot <= fetch.group.machine.applied):
            self._keep(fetch)
        elif fetch is not None and self._is_overdue(fetch, now):
            if not self._detector.linked(fetch.peer):
                self._fetch = None
            elif fetch.unanswered >= UNANSWERED_MAX:
                self._give_up(fetch)
            else:
                self._ask(fetch)
        if self._fetch is None and self._offers:
            group_id, (peer, offer) = self._offers.popitem()
            if self._detector.linked(peer):
                self.on_offer(peer, offer, self._ctx.groups[group_id])

    def _is_overdue(self, fetch: _Fetch, now: float) -> bool:
        is_late = now >= fetch.asked_at + fetch.patience_s * (1 + fetch.unanswered)
        return is_late and self._ctx.network.is_answered(fetch.peer, fetch.asked_at)

    def forget(self, group: Group) -> None:
        """Cancel the download for a group that was reset, because it was requested for the old state."""
        self._offers.pop(group.id, None)
        self._backfill.forget(group.id)
        if self._fetch is not None and self._fetch.group is group:
            self._fetch = None

    def _give_up(self, fetch: _Fetch) -> None:
        """Abandon a download, and request individual values for a while where they are available."""
        self._fetch = None
        fetch.group.replica.learner.no_snapshot_until = self._ctx.clock.now() + NO_SNAPSHOT_S

    def _ask(self, fetch: _Fetch) -> None:
        """Request the next part again, as it may be lost.

        Later parts are not repeated. On a slow link they are all still in flight, and duplicates would only add to the
        queue.
        """
        fetch.unanswered += 1
        fetch.asked_at = self._ctx.clock.now()
        if fetch.offset < fetch.asked_to:
            fetch.repeats += 1
            self._ctx.network.send(fetch.peer, AskSnapshot(fetch.group.id, fetch.slot, fetch.offset))
        else:
            self._request_parts(fetch)

    def _request_parts(self, fetch: _Fetch) -> None:
        """Request parts in order until the window is full; at least one, even at the expected end."""
        until = min(fetch.size, fetch.offset + PARTS_MAX * PART_BYTES)
        while fetch.asked_to < until or fetch.asked_to == fetch.offset:
            self._ctx.network.send(fetch.peer, AskSnapshot(fetch.group.id, fetch.slot, fetch.asked_to))
            fetch.asked_to += PART_BYTES

    def _keep(self, fetch: _Fetch) -> None:
        """Write the downloaded state as soon as no other snapshot is being written."""
        group = fetch.group
        if not self._is_useful(group, fetch.slot):
            self._fetch = None  # the log caught up first
        elif not self._snapshots.busy:
            machine = Machine(group.id, self._ctx.options.first_groups)
            fetch.restorer.adopt_into(machine)
            machine.take_appended()
            runs = self._local_runs(fetch)
            self._snapshots.keep(group, machine, runs, partial(self._install, fetch))

    def _local_runs(self, fetch: _Fetch) -> Iterator[Run]:
        """Yield the peer's slot table with this node's positions, which exist only for slots that it had applied.

        A learned value that is not on disk yet gets no position: the table still points at an earlier vote for another
        value.
        """
        group, table, values = fetch.group, fetch.group.slots, self._values
        for run in fetch.runs:
            nowhere = array("q", (-1,)) * len(run.positions)
            mine = run._replace(positions=nowhere, lengths=run.lengths[:], checksums=run.checksums[:])
            for i, slot in enumerate(map(Slot, run.slots)):
                if slot > group.machine.applied:
                    break
                mine.checksums[i] = run.checksums[i] or table.checksum(slot)
                position = table.position(slot)
                if values.space.holds(position) and not values.is_being_written(group.id, slot):
                    mine.positions[i] = position
            yield mine

    def _votes(self, fetch: _Fetch) -> dict[Slot, Faulty]:
        """Return the positions of this node's votes in the slots that the snapshot covers."""
        group = fetch.group
        found: dict[Slot, Faulty] = {}
        for slot, vote in group.replica.acceptor.votes.items():
            position = group.slots.position(slot)
            if slot <= fetch.slot and vote.durable and vote.value is not None and position >= 0:
                found[slot] = Faulty(position, len(vote.value), vote.ballot, proven=False)
        return found

    def _install(self, fetch: _Fetch) -> None:
        """Replace the group's state with the snapshot, which is now durable."""
        ctx, group, slot = self._ctx, fetch.group, fetch.slot
        self._fetch = None
        if slot <= group.machine.applied:
            return  # the log caught up first; the snapshot is as valid as a local one
        replica, votes = group.replica, self._votes(fetch)
        for run in self._local_runs(fetch):
            group.slots.load(run)
        fetch.restorer.adopt_into(group.machine)
        index = [part for log in group.machine.partitions.values() for part in log.stored_ranges()]
        self._values.begin_from(group.id, slot, index, votes, known=replica.prefix)
        lost = Ballot(0) if replica.proposer.tenure is None else replica.proposer.tenure.ballot
        replica.learner.begin_from(slot)
        if group.is_absent:
            self._local_groups.arrived(group)
        group.update_replica_set()
        self._replay.overtaken(group)
        self._meta_applied()
        self._submitter.resolve_from_snapshot(group)
        self._applier.state_replaced(group)
        replica.learned(lost)
        self._backfill.unasked.add(group.id)
        ctx.count("snapshot_installs")
        ctx.note("snapshot-installed", group.id, f"slot {slot}")
