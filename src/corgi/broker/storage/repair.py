"""Repair of damaged values: they are fetched from peers, verified and rewritten. Peers' requests are served here too.

A value is requested from one peer after another until one has it, batched with other requests to that peer. If the
record's header is intact, the value is written back in place, which restores the segment byte for byte. Otherwise it
goes into a new LEARNED record, which is not a vote.

If every other member reports that it cannot read the value either, in two consecutive rounds, the value counts as lost.
The loss is logged, waiting readers get "record-lost", and the value is requested again periodically. One round is not
enough, because its denials are not simultaneous:

1. The first peer denies the value, because its copy is damaged.
2. It repairs that copy from the second peer's vote, which only it can verify.
3. The second peer denies the value, because it cannot tell that its vote is the chosen value.

A peer that does not know the chosen value sends its vote. One lost disk is enough to leave nothing else:

1. Nodes 2 and 3 choose a value. Node 2 stops before it has logged that the value was chosen.
2. Node 1 installs a snapshot from node 3, which loses its disk before node 1 has fetched the value.
3. The snapshot refers to the value, and only its checksum shows that node 2's vote is that value.

Invariant: a vote is accepted only if it matches the slot's checksum, or the ballot or checksum in the damaged record's
header. Anything else is a guess (``storage.guesses``), which the operator must allow.
"""

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

from corgi.base.cluster.command import Buffer, check_value
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Offset, Slot, TopicId
from corgi.base.limits import KIB, MIB, VALUE_BYTES_MAX
from corgi.base.ports import LogRecord, RecordKind
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.known_sets import KnownSets
from corgi.broker.paxos_groups.values import Done, Faulty, Values
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.broker.storage.catch_up import CatchUp
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.storage.guesses import Guess
from corgi.broker.storage.snapshots import Snapshotter
from corgi.core.log.slots import NO_CHECKSUM
from corgi.core.paxos.acceptor import Vote
from corgi.core.paxos.node_messages import ReadSlot, ReadSlots, SlotRead, SlotsRead

ASKS_MAX = 1024  # outstanding requested values
ASKED_BYTES_MAX = 8 * MIB
UNKNOWN_BYTES = VALUE_BYTES_MAX  # assumed for a value of unknown length
REQUEST_VALUES_MAX = 64  # per request
REQUEST_BYTES = 256 * KIB  # per reply, so that processing it does not block the event loop
READS_MAX = 64  # concurrent reads for peers; further requests are dropped, and the peer retries
ASK_RETRY_S = 0.5  # timeout of a request
BUSY_RETRY_S = 5.0  # timeout while the peer answers other requests: on a slow link, replies queue up
LOST_RETRY_S = 5.0  # a peer that was down may have the value
PATIENCE_S = 2.0  # after this, waiting readers get a retryable error
CHOSEN = Ballot(0)  # in a reply: the value is the slot's chosen one, not just a vote
RANGES_MAX = 100  # lost values that are reported with their offsets
NOTES_MAX = 100  # values that are logged individually


class _Key(NamedTuple):
    """The identity of a value."""

    group: GroupId
    slot: Slot


class _MissingValue:
    """The repair state of one value."""

    __slots__ = ("asked", "at", "denied", "denied_before", "guess", "length", "lost", "own_vote", "since", "waiters")

    def __init__(self, now: float) -> None:
        self.waiters: list[Done] = []
        self.asked = NodeId(0)
        self.length = 0  # the requested bytes, if known
        self.at = now  # the time of the request, or of the next attempt if none is outstanding
        self.since = now
        self.denied: set[NodeId] = set()
        self.denied_before = False  # every member denied it in the previous round
        self.lost = False
        self.guess: Guess | None = None  # only if the operator allows guesses
        self.own_vote: Faulty | None = None  # this node's vote, once it has been read


class Repairs:
    """Fetches and serves damaged values. ``lost`` lists those that no member could read when last asked."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        disk_space: DiskSpace,
        values: Values,
        snapshots: Snapshotter,
        known_sets: KnownSets,
        catch_up: CatchUp,
    ) -> None:
        self._ctx = ctx
        self._detector = detector
        self._disk_space = disk_space
        self._values = values
        self._snapshots = snapshots
        self._known_sets = known_sets
        self._catch_up = catch_up
        self._peers = [peer for peer in ctx.options.members if peer != ctx.options.node]
        self._wants: dict[_Key, _MissingValue] = {}
        self._queue: deque[_Key] = deque()  # waiting for a free request slot
        self._asking: dict[_Key, _MissingValue] = {}
        self._resting: dict[_Key, _MissingValue] = {}  # no peer to ask at present
        self._serving = 0
        self._answered = dict.fromkeys(self._peers, 0.0)  # when each peer answered last
        self._notes = 0

    def add_peer(self, peer: NodeId) -> None:
        """Add a node that has joined the cluster."""
        self._peers = sorted({*self._peers, peer})
        self._answered.setdefault(peer, 0.0)

    def forget(self, peer: NodeId) -> None:
        """Drop a removed node. Requests that wait for it move on to the next peer."""
        self._peers = [other for other in self._peers if other != peer]
        for want in self._wants.values():
            want.denied.discard(peer)

    def drop(self, group: GroupId) -> None:
        """Cancel the repairs of a group that is no longer hosted here."""
        for key, want in list(self._wants.items()):
            if key.group == group:
                self._finish_repair(key, want)

    @property
    def wanted(self) -> int:
        """The number of missing values."""
        return len(self._wants)

    @property
    def lost(self) -> list[tuple[GroupId, Slot]]:
        return [key for key, want in self._wants.items() if want.lost]

    @property
    def recoverable(self) -> int:
        """The number of missing values that a member may still have."""
        return sum(1 for want in self._wants.values() if not want.lost)

    @property
    def recoverable_groups(self) -> set[GroupId]:
        """The groups with missing values that a member may still have."""
        return {key.group for key, want in self._wants.items() if not want.lost}

    def neglected(self) -> list[tuple[GroupId, Slot]]:
        """Return the faulty values that are neither requested nor being written. There should be none."""
        faulty = [(group.id, slot) for group in self._ctx.groups for slot in self._values.faulty[group.id]]
        return [key for key in faulty if key not in self._wants and not self._values.is_being_written(*key)]

    def may_fetch_from(self, peer: NodeId, group: GroupId, last: Slot) -> bool:
        """Return whether a value up to slot ``last`` is missing here that this peer may still supply."""
        return any(
            key.group == group and key.slot <= last and not want.lost and peer not in want.denied
            for key, want in self._wants.items()
        )

    def lost_ranges(self, objects: Iterable[tuple[GroupId, Slot]] = ()) -> list[tuple[TopicId, int, Offset, Offset]]:
        """Return the messages in lost values and in these objects as (topic, partition, first offset, last offset)."""
        slots: dict[GroupId, set[Slot]] = {}
        for group, slot in [*self.lost, *objects][:RANGES_MAX]:
            slots.setdefault(group, set()).add(slot)
        return [
            (topic, partition, first, last)
            for group, lost in slots.items()
            for (topic, partition), log in self._ctx.groups[group].machine.partitions.items()
            for first, last in log.within(lost)
        ]

    def start(self) -> None:
        """Request every value that the startup scan found damaged."""
        for group in self._ctx.groups:
            for slot in group.values.faulty[group.id]:
                self.want(group.id, slot)

    def want(self, group: GroupId, slot: Slot, done: Done | None = None) -> None:
        """Schedule the repair of a faulty value.

        ``done`` is called later with the value, with "record-damaged" if the repair takes too long, or with
        "record-lost".
        """
        if done is None and not self._ctx.started:
            return  # the scan may still find a copy, and ``start`` requests the rest
        key = _Key(group, slot)
        want = self._wants.get(key)
        if want is None:
            want = self._wants[key] = _MissingValue(self._ctx.clock.now())
            if done is None:
                self._queue.append(key)
            else:
                self._queue.appendleft(key)  # a reader is waiting
            self._note("value-damaged", key)
        elif not want.waiters:
            want.since = self._ctx.clock.now()
        if done is not None:
            want.waiters.append(done)
            if want.lost:
                self._ctx.later(partial(self._fail_waiters, key, want))
        self._ctx.wake_at(self._ctx.clock.now())

    def peer_connected(self) -> None:
        """Retry the idle repairs, because the new peer may have their values."""
        for key, want in list(self._resting.items()):
            if want.lost:
                want.denied.clear()
            self._again(key, want)

    def tick(self, now: float) -> None:
        """Move timed-out requests to the next peer, and send queued ones."""
        if not (self._asking or self._resting or self._queue):
            return
        for key, want in list(self._asking.items()):
            busy = now < self._answered[want.asked] + ASK_RETRY_S
            is_overdue = now >= want.at + (BUSY_RETRY_S if busy else ASK_RETRY_S)
            if is_overdue and self._ctx.network.is_answered(want.asked, want.at):
                del self._asking[key]
                self._queue.append(key)
        for key, want in list(self._resting.items()):
            if want.waiters and now >= want.since + PATIENCE_S:
                self._fail_waiters(key, want)
            if now >= want.at:
                want.denied.clear()  # a peer that lacked it may have it by now
                self._reread(key)
                self._again(key, want)
        self._pump(now)

    def peer_handlers(self) -> PeerHandlers:
        groups = self._ctx.groups
        return {
            ReadSlot: lambda sender, m, _: self.on_read_slot(sender, m),
            ReadSlots: lambda sender, m, _: self.on_read_slots(sender, m, groups[m.group]),
            SlotRead: self.on_slot_read,
            SlotsRead: self.on_slots_read,
        }

    def on_read_slot(self, sender: NodeId, message: ReadSlot) -> None:
        """Serve a peer's request for one value, or reply that it cannot be read here."""
        group, slot = self._ctx.groups[message.group], message.slot
        if not 1 <= slot <= group.replica.prefix:
            self._serve_vote(sender, message, group.replica.acceptor.votes.get(slot))
        elif self._serving < READS_MAX:
            self._read_slot(sender, group, slot)

    def on_read_slots(self, sender: NodeId, message: ReadSlots, group: Group) -> None:
        """Serve a peer's request for several values.

        Intact chosen values share one reply, and the others are answered individually. Values that would make the reply
        too large are omitted, and the peer requests them again.
        """
        if len(message.slots) != len(message.ballots) or len(message.slots) > REQUEST_VALUES_MAX:
            raise CorgiError(
                "malformed-frame", "a ReadSlots has too many slots, or different numbers of slots and ballots"
            )
        if self._serving >= READS_MAX:
            return
        readable: list[Slot] = []
        size = 0
        for slot, ballot in zip(message.slots, message.ballots, strict=True):
            if not 1 <= slot <= group.replica.prefix:
                self.on_read_slot(sender, ReadSlot(group.id, slot, ballot))
            elif group.values.is_local(group.id, slot):
                if size < REQUEST_BYTES:
                    readable.append(slot)
                size += group.values.length(group.id, slot)
            else:
                self._read_slot(sender, group, slot)
        if readable:
            self._serving += 1
            group.values.read_many(group.id, readable, lambda found: self._serve_many(sender, group, readable, found))

    def _serve_many(self, sender: NodeId, group: Group, slots: list[Slot], found: list[Buffer | CorgiError]) -> None:
        self._serving -= 1
        values: dict[Slot, Buffer] = {}
        for slot, value in zip(slots, found, strict=True):
            if isinstance(value, CorgiError):
                self._read_slot(sender, group, slot)
            else:
                values[slot] = value
        if values:
            self._ctx.count("repairs_served", len(values))
            lengths = tuple([len(value) for value in values.values()])
            self._ctx.network.send(sender, SlotsRead(group.id, tuple(values), lengths), b"".join(values.values()))

    def _read_slot(self, sender: NodeId, group: Group, slot: Slot) -> None:
        """Serve the chosen value of a slot or, failing that, this node's vote in it."""
        self._serving += 1

        def answer(found: Buffer | CorgiError, ballot: Ballot) -> None:
            self._serving -= 1
            self._serve(sender, group.id, slot, None if isinstance(found, CorgiError) else found, ballot)

        def read(found: Buffer | CorgiError) -> None:
            vote = group.values.faulty[group.id].get(slot)
            if isinstance(found, CorgiError) and vote is not None and not vote.proven:
                self._ctx.wal.read(vote.position, vote.length, lambda found: answer(found, vote.ballot))
            else:
                answer(found, CHOSEN)

        value = group.values.read_here(group.id, slot, read)
        if value is not None:
            read(value)

    def on_slot_read(self, sender: NodeId, message: SlotRead, payload: memoryview) -> None:
        """Process a peer's reply for one value."""
        self._take(sender, message, payload)
        self._pump(self._ctx.clock.now())

    def on_slots_read(self, sender: NodeId, message: SlotsRead, payload: memoryview) -> None:
        """Process a peer's reply for several values. Raises CorgiError "malformed-frame"."""
        if len(message.slots) != len(message.lengths) or sum(message.lengths) != len(payload):
            raise CorgiError("malformed-frame", "the value lengths of a SlotsRead do not match its payload")
        at = 0
        for slot, length in zip(message.slots, message.lengths, strict=True):
            self._take(sender, SlotRead(message.group, slot, found=True), payload[at : at + length])
            at += length
        self._pump(self._ctx.clock.now())

    def _take(self, sender: NodeId, message: SlotRead, payload: memoryview) -> None:
        key = _Key(message.group, message.slot)
        self._answered[sender] = self._ctx.clock.now()
        want = self._wants.get(key)
        if want is None:
            return
        faulty = self._ctx.groups[message.group].values.faulty[message.group].get(message.slot)
        if faulty is None:
            self._finish_repair(key, want)
        elif not message.found or not self._sound(key, payload, faulty):
            self._deny(key, want, sender)
        elif self._has_checksum(key) or message.ballot == CHOSEN or (faulty.proven and message.ballot == faulty.ballot):
            self._restore(key, want, faulty, bytes(payload))
        elif faulty.proven and faulty.position >= 0:
            self._try_in_place(key, want, faulty, bytes(payload), sender)
        else:
            self._consider(want, message.ballot, bytes(payload))
            self._deny(key, want, sender)

    def _reread(self, key: _Key) -> None:
        """Read a value from the local disk again, since no peer has it and the read error may have been transient."""
        group, slot = self._ctx.groups[key.group], key.slot
        faulty = group.values.faulty[key.group].get(slot)
        if faulty is None or faulty.position < 0 or not faulty.proven:
            return

        def read(found: bytes | CorgiError) -> None:
            want = self._wants.get(key)
            sound = isinstance(found, bytes) and self._sound(key, found, faulty)
            if want is not None and sound and group.values.faulty[key.group].get(slot) == faulty:
                assert isinstance(found, bytes)
                group.values.restored(*key, faulty.position, faulty.length)
                self._restored(key, want, found)

        self._ctx.wal.read_disk(faulty.position, faulty.length, read)

    # -- requesting ----------------------------------------------------------------------------------------------------

    def _again(self, key: _Key, want: _MissingValue) -> None:
        self._asking.pop(key, None)
        self._resting.pop(key, None)
        if key not in self._queue:
            self._queue.append(key)

    def _pump(self, now: float) -> None:
        if not self._queue:
            return
        requests: dict[tuple[NodeId, GroupId], list[Slot]] = {}
        size = sum(want.length for want in self._asking.values())
        while self._queue and len(self._asking) < ASKS_MAX and size < ASKED_BYTES_MAX:
            key = self._queue.popleft()
            want = self._wants.get(key)
            if want is None:
                continue
            values = self._values
            if values.forget_unneeded(*key):
                self._finish_repair(key, want)
                continue
            peer = self._next_peer(key.group, want)
            if peer:
                want.asked, want.at = peer, now
                want.length = values.faulty[key.group][key.slot].length or UNKNOWN_BYTES
                size += want.length
                self._asking[key] = want
                requests.setdefault((peer, key.group), []).append(key.slot)
            else:
                self._rest(key, want, now)
        for (peer, group), slots in requests.items():
            self._ask(peer, group, slots)

    def _ask(self, peer: NodeId, group: GroupId, slots: list[Slot]) -> None:
        """Request values from a peer, split so that no reply is too large."""
        faulty = self._values.faulty[group]
        at = 0
        while at < len(slots):
            size, first = 0, at
            while at < len(slots) and at - first < REQUEST_VALUES_MAX and size < REQUEST_BYTES:
                size += self._asking[_Key(group, slots[at])].length
                at += 1
            asked = tuple(slots[first:at])
            ballots = tuple([faulty[slot].ballot for slot in asked])
            single = len(asked) == 1
            message = ReadSlot(group, asked[0], ballots[0]) if single else ReadSlots(group, asked, ballots)
            self._ctx.network.send(peer, message)

    def _members(self, group: GroupId) -> list[NodeId]:
        members = self._known_sets.members(group).bit
        return [peer for peer in self._peers if peer in members]

    def _next_peer(self, group: GroupId, want: _MissingValue) -> NodeId:
        """Return the next connected member that has not refused, else any other node that may have the group,
        else 0."""
        members = self._members(group)
        at = members.index(want.asked) + 1 if want.asked in members else 0
        others = [] if self._ctx.options.is_memory(group) else self._peers
        for peer in (*members[at:], *members[:at], *others):
            if peer not in want.denied and self._detector.linked(peer):
                return peer
        return NodeId(0)

    def _rest(self, key: _Key, want: _MissingValue, now: float) -> None:
        members = self._members(key.group)
        denied = want.denied.issuperset(members)
        reading = self._reads_own_vote(key, want)
        if key not in self._wants:
            return  # the vote was in memory, and is the value
        if denied and (reading or (members and not (want.denied_before or want.lost))):
            want.denied.clear()
        elif denied and self._restore_by_guess(key, want):
            return
        elif denied:
            self._lose(key, want)
        want.denied_before = denied
        want.at = now + (LOST_RETRY_S if want.denied else ASK_RETRY_S)
        self._resting[key] = want
        self._ctx.wake_at(want.at)

    def _lose(self, key: _Key, want: _MissingValue) -> None:
        """Report a value as lost. A vote that the operator may still accept is kept, until its space is needed."""
        if self._has_checksum(key) or self._disk_space.full:
            self._values.give_up_vote(*key)
        if not want.lost:
            want.lost = True
            self._ctx.count("lost_values")
            self._note("value-lost", key)
        self._ctx.later(partial(self._fail_waiters, key, want))

    def _fail_waiters(self, key: _Key, want: _MissingValue) -> None:
        """Fail the readers that wait for a value."""
        what = f"the value of slot {key.slot} of group {key.group} is damaged"
        if want.lost:
            error = CorgiError("record-lost", f"{what} on every node")
        else:
            error = CorgiError("record-damaged", f"{what} on this node, and no reachable node has a copy")
        waiters, want.waiters = want.waiters, []
        for done in waiters:
            done(error)

    def _deny(self, key: _Key, want: _MissingValue, peer: NodeId) -> None:
        want.denied.add(peer)
        self._again(key, want)

    # -- restoring ------------------------------------------------------------------------------------------------

    def _has_checksum(self, key: _Key) -> bool:
        return self._values.tables[key.group].checksum(key.slot) != NO_CHECKSUM

    def _sound(self, key: _Key, value: Buffer, faulty: Faulty) -> bool:
        """Return whether a value is intact, and agrees with the slot's checksum and length as far as they are known."""
        try:
            check_value(value)
        except CorgiError:
            return False
        if self._values.contradicts(*key, value):
            return False
        return faulty.position < 0 or len(value) == faulty.length

    def _reads_own_vote(self, key: _Key, want: _MissingValue) -> bool:
        """Start reading this node's vote in the slot. Return False if there is none, or it has been read."""
        faulty = self._values.faulty[key.group][key.slot]
        if faulty.proven or want.own_vote == faulty:
            return False

        def read(found: bytes | CorgiError) -> None:
            want.own_vote = faulty
            current = self._wants.get(key) is want and self._values.faulty[key.group].get(key.slot) == faulty
            if not current or isinstance(found, CorgiError) or not self._sound(key, found, faulty):
                return
            if self._has_checksum(key):
                self._restore(key, want, faulty, found)
            else:
                self._consider(want, faulty.ballot, found)

        self._ctx.wal.read(faulty.position, faulty.length, read)
        return True

    def _consider(self, want: _MissingValue, ballot: Ballot, value: bytes) -> None:
        """Remember a vote that nothing confirms, if the operator allows guesses."""
        if self._ctx.options.accept_lost_values:
            want.guess = want.guess or Guess()
            want.guess.offer(ballot, value)

    def _restore_by_guess(self, key: _Key, want: _MissingValue) -> bool:
        """Use the highest vote, if there is one to guess from. Every member must have answered."""
        faulty = self._values.faulty[key.group][key.slot]
        value = None if want.guess is None else want.guess.value(faulty.length)
        if value is None:
            return False
        self._ctx.count("guessed_values")
        self._ctx.note(
            "loss-accepted", key.group, f"slot {key.slot} was restored from a vote that may not have been chosen"
        )
        self._restore(key, want, faulty, value)
        return True

    def _try_in_place(self, key: _Key, want: _MissingValue, faulty: Faulty, value: bytes, peer: NodeId) -> None:
        """Try a peer's vote, which the peer does not know to be chosen.

        It is the chosen value if it matches the length and checksum in the header of the damaged record.
        """
        group = self._ctx.groups[key.group]

        def written(error: CorgiError | None) -> None:
            if key not in self._wants:
                return
            if error is not None:
                self._deny(key, want, peer)
                return
            group.values.restored(*key, faulty.position, len(value))
            self._ctx.count("repaired_in_place")
            self._restored(key, want, value)

        self._in_place(faulty, value, written)

    def _in_place(self, faulty: Faulty, value: bytes, written: Callable[[CorgiError | None], None]) -> None:
        """Overwrite the damaged record, unless it is unsynced: that region still belongs to the log writer."""
        if faulty.position >= 0 and faulty.position + len(value) <= self._ctx.wal.synced_position:
            self._ctx.wal.repair(faulty.position, value, written)
        else:
            written(CorgiError("record-damaged"))

    def _restored(self, key: _Key, want: _MissingValue, value: bytes) -> None:
        self._snapshots.moved(key.group)  # the last snapshot may list it as missing
        self._finish(key)
        self._ctx.count("repaired_values")
        self._ctx.count("repaired_bytes", len(value))
        if want.lost:
            self._ctx.count("lost_values", -1)
        self._note("value-repaired", key)
        for done in want.waiters:
            done(value)

    def _restore(self, key: _Key, want: _MissingValue, faulty: Faulty, value: bytes) -> None:
        """Serve a fetched value from memory immediately, and write it to disk."""
        group = self._ctx.groups[key.group]
        group.values.fetched(*key, value)
        self._restored(key, want, value)

        def written(error: CorgiError | None) -> None:
            if group.is_absent:
                return
            if error is None:
                self._ctx.count("repaired_in_place")
                group.values.restored(*key, faulty.position, len(value))
            else:
                record = LogRecord(RecordKind.LEARNED, key.group, Ballot(0), key.slot, group.replica.prefix, value)
                self._ctx.wal.append(record)

        self._in_place(faulty, value, written)

    def _finish_repair(self, key: _Key, want: _MissingValue) -> None:
        """End a repair because the value arrived another way or is no longer needed."""
        self._finish(key)
        if want.lost:
            self._ctx.count("lost_values", -1)
        for done in want.waiters:
            value = self._values.read(*key, done)
            if value is not None:
                done(value if isinstance(value, CorgiError) else bytes(value))

    def _finish(self, key: _Key) -> None:
        self._wants.pop(key, None)
        self._asking.pop(key, None)
        self._resting.pop(key, None)

    def _serve_vote(self, peer: NodeId, message: ReadSlot, vote: Vote | None) -> None:
        """Serve the vote in the requested ballot, or else the highest readable vote."""
        readable = {} if vote is None else {ballot: value for ballot, value in vote.to_report() if value is not None}
        ballot = message.ballot if message.ballot in readable else max(readable, default=Ballot(0))
        self._serve(peer, message.group, message.slot, readable.get(ballot), ballot)

    def _serve(self, peer: NodeId, group: GroupId, slot: Slot, value: Buffer | None, ballot: Ballot = CHOSEN) -> None:
        if value is None:
            self._ctx.network.send(peer, SlotRead(group, slot, found=False))
            self._catch_up.absent(peer, group, slot)
        else:
            self._ctx.count("repairs_served")
            self._ctx.network.send(peer, SlotRead(group, slot, True, ballot), value)

    def _note(self, name: str, key: _Key) -> None:
        if not self._ctx.groups[key.group].is_serving:
            return  # not damage: the group is being copied to this node
        self._notes += 1
        if self._notes <= NOTES_MAX or name == "value-lost":
            self._ctx.note(name, key.group, f"slot {key.slot}")
