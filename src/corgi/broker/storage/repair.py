"""Damaged values are fetched from peers, checked, and written again. Serves the same question of peers.

A value is asked of one peer after the other until one has it, together with others that are asked of the same peer. It
goes back to where it lay if the record's header there is sound, so that the segment is as it was, byte for byte; else
into a new record, which is knowledge and not a vote.
When every other member has said that it cannot read the value either, it is lost as far as anybody knows: that is told,
those who wait get "record-lost", and it is asked for again from time to time.

Invariant: nothing is written that does not hold the value's own checksum and, in place, the one the header tells.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from corgi.base.command import Buffer, check_value
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Offset, Slot, TopicId
from corgi.base.limits import KIB, MIB, VALUE_BYTES_MAX
from corgi.base.ports import LogRecord, RecordKind
from corgi.broker.context import NodeContext
from corgi.broker.election.failure_detector import FailureDetector
from corgi.broker.recovery.catch_up import CatchUp
from corgi.broker.recovery.known_sets import KnownSets
from corgi.broker.replication.group import Group
from corgi.broker.storage.snapshots import Snapshotter
from corgi.broker.storage.values import Done, Faulty, Values
from corgi.paxos.acceptor import Vote
from corgi.paxos.messages import ReadSlot, ReadSlots, SlotRead, SlotsRead

ASKS_MAX = 1024  # values asked for and not answered
ASKED_BYTES_MAX = 8 * MIB
UNKNOWN_BYTES = VALUE_BYTES_MAX  # what a value counts whose length is not known
REQUEST_VALUES_MAX = 64  # values in one question, and …
REQUEST_BYTES = 256 * KIB  # … bytes, so that taking in the answer holds nobody up
READS_MAX = 64  # of other nodes, served at once; what is above is dropped and asked again
ASK_RETRY_S = 0.5  # without an answer
BUSY_RETRY_S = 5.0  # … while its peer answers other questions: on a slow link they come one behind the other
READ_SLOTS_VERSION = 2  # who speaks it knows ReadSlots
LOST_RETRY_S = 5.0  # a peer that was down may have the value
PATIENCE_S = 2.0  # those who wait are told that it takes longer
CHOSEN = Ballot(0)  # in an answer: the value of no vote but of the slot
RANGES_MAX = 100  # lost values that are told with their offsets
NOTES_MAX = 100  # values named one by one in the log of events

_Key = tuple[GroupId, Slot]


class _MissingValue:
    """One value that is missing here."""

    __slots__ = ("asked", "at", "denied", "length", "lost", "since", "waiters")

    def __init__(self, now: float) -> None:
        self.waiters: list[Done] = []
        self.asked = NodeId(0)
        self.length = 0  # of what was asked for, in bytes, as far as it is known
        self.at = now  # asked then; or, while nobody is asked, not before
        self.since = now
        self.denied: set[NodeId] = set()
        self.lost = False


class Repairs:
    """See the module. ``lost``: values that no member could read when it was asked last."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        values: Values,
        snapshots: Snapshotter,
        known_sets: KnownSets,
        catch_up: CatchUp,
    ) -> None:
        self._ctx = ctx
        self._detector = detector
        self._values = values
        self._snapshots = snapshots
        self._known_sets = known_sets
        self._catch_up = catch_up
        self._peers = [peer for peer in ctx.options.members if peer != ctx.options.node]
        self._wants: dict[_Key, _MissingValue] = {}
        self._queue: deque[_Key] = deque()  # to be asked as soon as there is room
        self._asking: dict[_Key, _MissingValue] = {}
        self._resting: dict[_Key, _MissingValue] = {}  # nobody to ask at the moment
        self._serving = 0
        self._answered = dict.fromkeys(self._peers, 0.0)  # when each peer answered last
        self._batching: set[NodeId] = set()  # peers that can be asked for several values in one question
        self._notes = 0

    def meet(self, peer: NodeId) -> None:
        """A node has joined the cluster."""
        self._peers = sorted({*self._peers, peer})
        self._answered.setdefault(peer, 0.0)

    def forget(self, peer: NodeId) -> None:
        """It was removed: who waits for it asks the next one."""
        self._peers = [other for other in self._peers if other != peer]
        for want in self._wants.values():
            want.denied.discard(peer)

    def drop(self, group: GroupId) -> None:
        """The group lies here no more."""
        for key, want in [item for item in self._wants.items() if item[0][0] == group]:
            self._settle(key, want)

    @property
    def wanted(self) -> int:
        """Values that are missing here."""
        return len(self._wants)

    @property
    def lost(self) -> list[tuple[GroupId, Slot]]:
        return [key for key, want in self._wants.items() if want.lost]

    @property
    def recoverable(self) -> int:
        """Values that are missing here and may come from a member."""
        return sum(1 for want in self._wants.values() if not want.lost)

    @property
    def recoverable_groups(self) -> set[GroupId]:
        """Groups of which values are missing here and may come from a member."""
        return {key[0] for key, want in self._wants.items() if not want.lost}

    def may_get_from(self, peer: NodeId, group: GroupId, last: Slot) -> bool:
        """Some value up to ``last`` is missing here and may come from this peer, which has not said that it cannot."""
        return any(
            key[0] == group and key[1] <= last and not want.lost and peer not in want.denied
            for key, want in self._wants.items()
        )

    def lost_ranges(self) -> list[tuple[TopicId, int, Offset, Offset]]:
        """What of the partitions is lost, as far as anybody knows: (topic, partition, first and last offset)."""
        slots: dict[GroupId, set[Slot]] = {}
        for group, slot in self.lost[:RANGES_MAX]:
            slots.setdefault(group, set()).add(slot)
        return [
            (topic, partition, first, last)
            for group, lost in slots.items()
            for (topic, partition), log in self._ctx.groups[group].machine.partitions.items()
            for first, last in log.within(lost)
        ]

    def start(self) -> None:
        """The scan is over: ask for whatever it found damaged."""
        for group in self._ctx.groups:
            for slot in group.values.faulty[group.id]:
                self.want(group.id, slot)

    def want(self, group: GroupId, slot: Slot, done: Done | None = None) -> None:
        """Have a faulty value back; ``done`` is called later with it, with "record-damaged" if it takes long, or with
        "record-lost"."""
        key = (group, slot)
        want = self._wants.get(key)
        if want is None:
            want = self._wants[key] = _MissingValue(self._ctx.clock.now())
            if done is None:
                self._queue.append(key)
            else:
                self._queue.appendleft(key)  # a reader waits
            self._note("value-damaged", key)
        elif not want.waiters:
            want.since = self._ctx.clock.now()
        if done is not None:
            want.waiters.append(done)
            if want.lost:
                self._ctx.later(partial(self._fail_waiters, key, want))
        self._ctx.wake_at(self._ctx.clock.now())

    def peer_connected(self, peer: NodeId, version: int) -> None:
        """Somebody new may have what is missing."""
        if version >= READ_SLOTS_VERSION:
            self._batching.add(peer)
        else:
            self._batching.discard(peer)
        for key, want in list(self._resting.items()):
            if want.lost:
                want.denied.clear()
            self._again(key, want)

    def tick(self, now: float) -> None:
        """Ask the next peer when one does not answer, and go on with what waits."""
        for key, want in list(self._asking.items()):
            busy = now < self._answered[want.asked] + ASK_RETRY_S
            if now >= want.at + (BUSY_RETRY_S if busy else ASK_RETRY_S):
                del self._asking[key]
                self._queue.append(key)
        for key, want in list(self._resting.items()):
            if want.waiters and now >= want.since + PATIENCE_S:
                self._fail_waiters(key, want)
            if now >= want.at:
                want.denied.clear()  # who had not got it may have it by now
                self._reread(key)
                self._again(key, want)
        self._pump(now)

    def on_read_slot(self, sender: NodeId, message: ReadSlot) -> None:
        """A peer's value is damaged. Answered with this node's, if it is readable here; with nothing if it is not."""
        group, slot = self._ctx.groups[message.group], message.slot
        if not 1 <= slot <= group.replica.prefix:
            self._serve_vote(sender, message, group.replica.acceptor.votes.get(slot))
        elif self._serving < READS_MAX:
            self._read_slot(sender, group, slot)

    def on_read_slots(self, sender: NodeId, message: ReadSlots, group: Group) -> None:
        """The same of several: what lies on this node as it should is answered together, the rest one by one. What
        makes the answer too large is left out, and asked for again."""
        if len(message.slots) != len(message.ballots) or len(message.slots) > REQUEST_VALUES_MAX:
            raise CorgiError("malformed-frame", "a ReadSlots names other ballots than slots, or too many slots")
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
        """A chosen value, or whatever this node has for it."""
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
        """A peer's answer."""
        self._take(sender, message, payload)
        self._pump(self._ctx.clock.now())

    def on_slots_read(self, sender: NodeId, message: SlotsRead, payload: memoryview) -> None:
        """A peer's answer to a question for several. Raises CorgiError "malformed-frame"."""
        if len(message.slots) != len(message.lengths) or sum(message.lengths) != len(payload):
            raise CorgiError("malformed-frame", "the values of a SlotsRead do not fill its payload")
        at = 0
        for slot, length in zip(message.slots, message.lengths, strict=True):
            self._take(sender, SlotRead(message.group, slot, found=True), payload[at : at + length])
            at += length
        self._pump(self._ctx.clock.now())

    def _take(self, sender: NodeId, message: SlotRead, payload: memoryview) -> None:
        key = (message.group, message.slot)
        self._answered[sender] = self._ctx.clock.now()
        want = self._wants.get(key)
        if want is None:
            return
        faulty = self._ctx.groups[message.group].values.faulty[message.group].get(message.slot)
        if faulty is None:
            self._settle(key, want)
        elif not message.found or not self._sound(payload, faulty):
            self._deny(key, want, sender)
        elif message.ballot == CHOSEN or (faulty.proven and message.ballot == faulty.ballot):
            self._restore(key, want, faulty, bytes(payload))
        elif faulty.proven and faulty.position >= 0:
            self._try_in_place(key, want, faulty, bytes(payload), sender)
        else:
            self._deny(key, want, sender)

    def _reread(self, key: _Key) -> None:
        """Nobody had the value for a while: a disk that failed to read may read now."""
        group, slot = self._ctx.groups[key[0]], key[1]
        faulty = group.values.faulty[key[0]].get(slot)
        if faulty is None or faulty.position < 0 or not faulty.proven:
            return

        def read(found: bytes | CorgiError) -> None:
            want = self._wants.get(key)
            sound = isinstance(found, bytes) and self._sound(memoryview(found), faulty)
            if want is not None and sound and group.values.faulty[key[0]].get(slot) == faulty:
                assert isinstance(found, bytes)
                group.values.restored(*key, faulty.position, faulty.length)
                self._restored(key, want, found)

        self._ctx.wal.read_disk(faulty.position, faulty.length, read)

    # -- asking ---------------------------------------------------------------------------------------------------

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
            if values.let_go(*key):
                self._settle(key, want)
                continue
            peer = self._next_peer(key[0], want)
            if peer:
                want.asked, want.at = peer, now
                want.length = values.faulty[key[0]][key[1]].length or UNKNOWN_BYTES
                size += want.length
                self._asking[key] = want
                requests.setdefault((peer, key[0]), []).append(key[1])
            else:
                self._rest(key, want, now)
        for (peer, group), slots in requests.items():
            self._ask(peer, group, slots)

    def _ask(self, peer: NodeId, group: GroupId, slots: list[Slot]) -> None:
        """In questions whose answers are not too large."""
        faulty = self._values.faulty[group]
        at = 0
        while at < len(slots):
            size, first = 0, at
            limit = REQUEST_VALUES_MAX if peer in self._batching else 1
            while at < len(slots) and at - first < limit and size < REQUEST_BYTES:
                size += self._asking[group, slots[at]].length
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
        """The next member in the ring that is linked and did not deny, or else any node that may have the group yet; 0
        if there is none."""
        members = self._members(group)
        at = members.index(want.asked) + 1 if want.asked in members else 0
        others = [] if self._ctx.options.is_memory(group) else self._peers
        for peer in (*members[at:], *members[:at], *others):
            if peer not in want.denied and self._detector.linked(peer):
                return peer
        return NodeId(0)

    def _rest(self, key: _Key, want: _MissingValue, now: float) -> None:
        want.at = now + (LOST_RETRY_S if want.denied else ASK_RETRY_S)
        if want.denied.issuperset(self._members(key[0])):
            if not want.lost:
                want.lost = True
                self._values.give_up_vote(*key)
                self._ctx.count("lost_values")
                self._note("value-lost", key)
            self._ctx.later(partial(self._fail_waiters, key, want))
        self._resting[key] = want
        self._ctx.wake_at(want.at)

    def _fail_waiters(self, key: _Key, want: _MissingValue) -> None:
        """Those who wait do not wait longer."""
        what = f"the value of slot {key[1]} of group {key[0]} is damaged"
        if want.lost:
            error = CorgiError("record-lost", f"{what} on every node")
        else:
            error = CorgiError("record-damaged", f"{what} here, and no node that can be reached has it")
        waiters, want.waiters = want.waiters, []
        for done in waiters:
            done(error)

    def _deny(self, key: _Key, want: _MissingValue, peer: NodeId) -> None:
        want.denied.add(peer)
        self._again(key, want)

    # -- restoring ------------------------------------------------------------------------------------------------

    def _sound(self, payload: memoryview, faulty: Faulty) -> bool:
        try:
            check_value(payload)
        except CorgiError:
            return False
        return faulty.position < 0 or len(payload) == faulty.length

    def _try_in_place(self, key: _Key, want: _MissingValue, faulty: Faulty, value: bytes, peer: NodeId) -> None:
        """A peer has voted for this value and does not know whether it was chosen. It was, if it is what the header of
        the damaged record names by length and checksum."""
        group = self._ctx.groups[key[0]]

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
        """What is only written, and not yet synced, lies where the writer is."""
        if faulty.position >= 0 and faulty.position + len(value) <= self._ctx.wal.synced_position:
            self._ctx.wal.repair(faulty.position, value, written)
        else:
            written(CorgiError("record-damaged"))

    def _restored(self, key: _Key, want: _MissingValue, value: bytes) -> None:
        self._snapshots.moved(key[0])  # the last snapshot may have told it as missing
        self._finish(key)
        self._ctx.count("repaired_values")
        self._ctx.count("repaired_bytes", len(value))
        if want.lost:
            self._ctx.count("lost_values", -1)
        self._note("value-repaired", key)
        for done in want.waiters:
            done(value)

    def _restore(self, key: _Key, want: _MissingValue, faulty: Faulty, value: bytes) -> None:
        """Serve it from memory at once, and write it down."""
        group = self._ctx.groups[key[0]]
        group.values.fetched(*key, value)
        self._restored(key, want, value)

        def written(error: CorgiError | None) -> None:
            if group.absent:
                return
            if error is None:
                self._ctx.count("repaired_in_place")
                group.values.restored(*key, faulty.position, len(value))
            else:
                record = LogRecord(RecordKind.LEARNED, key[0], Ballot(0), key[1], group.replica.prefix, value)
                self._ctx.wal.append(record)

        self._in_place(faulty, value, written)

    def _settle(self, key: _Key, want: _MissingValue) -> None:
        """The value came another way, or is no longer wanted."""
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
        """The vote in the ballot that is asked for, else the highest that can be read."""
        readable = {} if vote is None else {ballot: value for ballot, value in vote.told() if value is not None}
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
        if not self._ctx.groups[key[0]].held:
            return  # nothing is damaged: the group is being copied
        self._notes += 1
        if self._notes <= NOTES_MAX or name == "value-lost":
            self._ctx.note(name, key[0], f"slot {key[1]}")
