"""The only writer of a partition's heads and journals. It applies the waiting changes in rounds of one command.

Invariants:

- One command is in flight, and it is fenced to the leader's ballot. So a change sees all earlier ones.
- Memory changes only after the command has been applied. If its outcome is unknown, this object ends. Its successor
  begins once that command can no longer take effect.
- A round without records passes a barrier instead, so what a change has read was current.
- The offset of a new child may at first be only in memory, or in its bucket. A new leader finds it again.
"""

from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from corgi.base.cluster.command import Buffer, CommandKind, encode_data
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import DELAY, Offset
from corgi.base.jobs.dead_letters import encode_letters
from corgi.base.jobs.flows import Entry
from corgi.base.limits import MIB
from corgi.base.records import RecordFields
from corgi.broker.key_index.newest import NewestMessages
from corgi.broker.queues.flows import records
from corgi.broker.queues.flows.readers import Readers
from corgi.broker.queues.flows.records import BUCKETS, CURSORS_KEY, Cursors, Head, decoded, encode
from corgi.broker.queues.flows.watch_list import WatchList
from corgi.broker.queues.partition import Partition
from corgi.broker.queues.settlement.settlements import SUBMIT_S
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.job_reader import JobReader
from corgi.broker.service.waits import barrier, end_of_iteration, failure_of, submit
from corgi.core.delivery.ports import ReadValue
from corgi.core.state.commands import guard_producer_at
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settled import Settled

ROUND_WEIGHT = 2_000  # records of a round, which a single change may exceed
RECORD_BYTES = 1024  # a value weighs as much as one record for each of these
WAITING_WEIGHT_MAX = 200_000
READ_BYTES = 2 * MIB
CACHED_HEADS = 4_096
_ATOMIC = [guard_producer_at(0, 0)]


class Round:
    """The changes of one command.

    Attributes:
        heads: The heads that the changes have asked for, as they will be stored. None is no head.
        jobs: Batches for the partition of the jobs. ``job_offsets`` has their offsets once they are stored.
        children: By the number of such a batch, the tokens of its jobs, whose heads learn their offsets in memory.
        appended: By token and position, the new entries.
        timers: Batches for `__delay`.
        steps_end: The end of the log of the steps before this round.
        rewatched: For the heads that change their buckets, what those had of them.
        read: The tokens whose journals an attempt reads after this round.
    """

    def __init__(self, heads: dict[bytes, Head | None], cursors: Cursors, now_ms: int, steps_end: int) -> None:
        self.steps_end = steps_end
        self.timers: list[Buffer] = []
        self.heads = heads
        self.cursors = cursors
        self.now_ms = now_ms
        self.changed: dict[bytes, None] = {}
        self.rewatched: dict[bytes, records.Watched | None] = {}
        self.read: list[bytes] = []
        self.records: list[RecordFields] = []
        self.jobs: list[Buffer] = []
        self.job_offsets: list[int] = []
        self.children: dict[int, list[bytes]] = {}
        self.appended: dict[bytes, dict[int, Entry]] = {}

    def put(self, token: bytes, head: Head | None) -> None:
        self.heads[token] = head
        self.changed[token] = None

    def store(self, key: bytes, value: bytes | None) -> None:
        self.records.append((key, value, (), self.now_ms))

    def append(self, token: bytes, head: Head, entries: Sequence[Entry]) -> Head:
        """Add entries to a journal, and return its head. A wake-up is due if the job has waited for them."""
        appended, size = self.appended.setdefault(token, {}), head.size
        for number, entry in enumerate(entries, head.count):
            appended[number] = stored = replace(entry, time_ms=self.now_ms)
            fields, headers = records.stored_form(stored)
            self.records.append((records.entry_key(token, number), encode(fields), headers, self.now_ms))
            size += entry.size
        head = replace(head, count=head.count + len(entries), size=size)
        if 0 < head.wake_at <= head.count:
            head = replace(head.with_wake_up(), wake_at=0)
        self.put(token, head)
        return head


class _Change(NamedTuple):
    tokens: Collection[bytes]
    weight: int
    edit: Callable[[Round], Any]
    outcome: Future[Any]


class Journals:
    """The state of one partition, for as long as this node leads it.

    Attributes:
        watched: The jobs that the leader has to act on.
        own: For the batches of this object that follow an unapplied notice, the end offset by the first one.
        unwritten: The children whose offsets are not stored yet. The oldest comes first.
        written: Called after each round that has stored something.
    """

    def __init__(
        self, host: ServiceHost, newest: NewestMessages, read: ReadValue, part: Partition, log: PartitionLog
    ) -> None:
        self.part = part
        self.log = log
        self.watched = WatchList()
        self.cursors = Cursors()
        self.own: dict[int, int] = {}
        self.readers = Readers()
        self.unwritten: dict[bytes, None] = {}
        self.written: Callable[[], object] = lambda: None
        self._host = host
        self._newest = newest
        self._read = read
        self._heads: dict[bytes, Head | None] = {}  # the most recently used comes last; None is a flow about to begin
        self._waiting: deque[_Change] = deque()
        self._waiting_weight = 0
        self._applying: list[_Change] = []
        self._arrived: Future[None] = Future()
        self._error: CorgiError | None = None

    def refusal(self) -> CorgiError | None:
        """Return why this object has ended, if it has."""
        if self._error is None and not self.log.open:
            return CorgiError("unsettled", "the topic of the steps was deleted")
        return self.part.refusal() or (self._error and self._error.copy())

    def end(self, error: CorgiError) -> None:
        self._error = self._error or error
        waiting, self._waiting = self._waiting, deque()
        for change in waiting:
            change.outcome.fail(error)
        for change in self._applying:
            change.outcome.fail(CorgiError("timeout", "the write was interrupted, and may have taken effect"))
        self.readers.wake(self.readers.by_token, {})
        self._arrived.finish()

    def reader(self, log: PartitionLog) -> JobReader:
        """Return a reader for a log in the same Paxos group."""
        return JobReader(self._host, self._read, self.part.group, log)

    def settled(self) -> Settled:
        part = self.part
        return self._host.groups[part.group].machine.settled_set(part.log.settings.results_group, part.log)

    def is_postponed(self, offset: int) -> bool:
        """Return whether a job has a postponement that has not ended, even if an attempt runs it."""
        tried = self.settled().tries.get(offset)
        return tried is not None and tried.postponed and tried.not_before_ms > self._host.elapsed_ms(self.part.group)

    def change[T](self, tokens: Collection[bytes], edit: Callable[[Round], T], weight: int = 0) -> Future[T]:
        """Call ``edit`` in a round that has these tokens' heads. The future has its value once the round is stored.

        ``weight`` is the number of records that it adds besides the heads.
        """
        outcome: Future[T] = Future()
        if (refusal := self.refusal()) is not None:
            outcome.fail(refusal)
        elif self._waiting_weight > WAITING_WEIGHT_MAX:
            outcome.fail(CorgiError("overloaded", "too many steps are waiting to be stored in this partition"))
        else:
            self._waiting.append(_Change(tokens, len(tokens) + weight, edit, outcome))
            self._waiting_weight += len(tokens) + weight
            self._arrived.finish()
        return outcome

    async def load(self) -> None:
        """Read the cursors and the watched jobs. The caller knows that no earlier write is still to come."""
        values = await self._values([CURSORS_KEY, *map(records.bucket_key, range(BUCKETS))], are_rare=True)
        self.cursors = decoded(records.CURSORS, values.pop(CURSORS_KEY, None)) or Cursors()
        for value in values.values():
            for token, watched in (decoded(records.BUCKET, value) or {}).items():
                self.watched.replace(token, None, watched)
            await self._host.steps.next_step()

    async def run(self) -> None:
        """Apply changes until this object ends. Raises CorgiError."""
        while True:
            if not self._waiting:
                self._arrived = Future()
                await self._arrived
            await end_of_iteration(self._host)
            self._applying = self._take_changes()
            await self._apply(self._applying)
            self._applying = []

    async def heads(self, tokens: Collection[bytes]) -> dict[bytes, Head | None]:
        """Return the stored heads. Outside a round they may be outdated at once."""
        found: dict[bytes, Head | None] = {token: self._heads.get(token) for token in tokens}
        if missing := [token for token in found if token not in self._heads]:
            for token, value in (await self._values(missing, are_rare=True)).items():
                head = decoded(records.HEAD, value)
                is_unlocated = head is not None and head.offset < 0
                found[token] = replace(head, offset=self.watched.offset_of(token)) if head and is_unlocated else head
        return found

    async def entries(self, token: bytes, first: int, end: int, bytes_max: int = READ_BYTES) -> list[Entry]:
        """Return entries in order, and at least one of a range that is not empty. Raises CorgiError."""
        keys = [records.entry_key(token, number) for number in range(first, min(end, first + ROUND_WEIGHT))]
        found = await self._newest.read(self.part.group, self.log, keys, bytes_max) if keys else []
        entries = [None if record is None else decoded(records.ENTRY, record.value) for record in found]
        if None in entries:
            raise CorgiError("record-lost", "a stored step of the job is missing; the topic of its steps was changed")
        return [
            records.with_headers(entry, one.headers) for entry, one in zip(entries, found, strict=True) if entry and one
        ]

    def _take_changes(self) -> list[_Change]:
        changes: list[_Change] = []
        weight = 0
        while self._waiting and (not changes or weight + self._waiting[0].weight <= ROUND_WEIGHT):
            changes.append(self._waiting.popleft())
            weight += changes[-1].weight
        self._waiting_weight -= weight
        return changes

    async def _values(self, keys: list[bytes], *, are_rare: bool) -> dict[bytes, bytes | None]:
        keys = await self._newest.candidates(self.part.group, self.log, keys) if are_rare else keys
        values: dict[bytes, bytes | None] = {}
        while unread := keys[len(values) :]:
            found = await self._newest.read(self.part.group, self.log, unread, READ_BYTES)
            values |= {key: None if one is None else one.value for key, one in zip(unread, found, strict=False)}
        return values

    async def _apply(self, changes: list[_Change]) -> None:
        before = await self.heads({token: None for change in changes for token in change.tokens})
        round_ = Round(dict(before), self.cursors, self._host.wall_ms(), self.log.end)
        results = [change.edit(round_) for change in changes]
        for token in round_.read:
            self.watched.unread.pop(token, None)
        self._add_heads(round_, before)
        if round_.records or round_.cursors.swept != self.cursors.swept:
            error = await self._store(round_)
        else:
            error = await failure_of(barrier(self._host, self.part.group, timeout_s=SUBMIT_S, fence=self.part.ballot))
        if error is None:
            self._remember(round_)
        for change, result in zip(changes, results, strict=True):
            if error is None:
                change.outcome.resolve(result)
            else:
                change.outcome.fail(error)

    def _add_heads(self, round_: Round, before: dict[bytes, Head | None]) -> None:
        """Add the records of the changed heads, and of the buckets that they change."""
        buckets: dict[int, dict[bytes, records.Watched]] = {}
        for token in round_.changed:
            old, head = before[token], round_.heads[token]
            if head is not None:
                wake = head.wake and (0 if self.watched.is_done(token, head.wake) else head.wake)
                head = round_.heads[token] = replace(head, version=head.version + 1, wake=wake)
            round_.records.append((token, None if head is None else encode(head), (), round_.now_ms))
            was, watched = old.watched if old else None, head.watched if head else None
            if (either := watched or was) is not None and (was != watched or token in self.unwritten):
                round_.rewatched[token] = was
                if either.bucket not in buckets:
                    buckets[either.bucket] = dict(self.watched.buckets.get(either.bucket, {}))
                buckets[either.bucket].pop(token, None)
                buckets[either.bucket] |= {} if watched is None else {token: watched}
        for number, bucket in buckets.items():
            round_.store(records.bucket_key(number), encode(bucket) if bucket else None)

    async def _store(self, round_: Round) -> CorgiError | None:
        """Return the error if nothing was stored. Raises CorgiError if that is not known."""
        round_.store(CURSORS_KEY, encode(round_.cursors))
        jobs = self.part.log
        appends: list[tuple[Any, int, Buffer]] = [(jobs.topic, jobs.partition, batch) for batch in round_.jobs]
        appends += [(self.log.topic, self.log.partition, batch) for batch in encode_letters(round_.records)]
        appends += [(DELAY, int(self.part.group), batch) for batch in round_.timers]
        body = encode_data(appends, _ATOMIC)
        outcome = await submit(
            self._host, self.part.group, CommandKind.DATA, body, timeout_s=SUBMIT_S, fence=self.part.ballot
        )
        if number := outcome.error or next((one.error for one in outcome.appends if one.error), 0):
            error = error_from_number(number, outcome.detail)
            if error.in_doubt or not self._host.groups[self.part.group].has_every_write:
                raise error
            return error
        round_.job_offsets = [one.base_offset for one in outcome.appends[: len(round_.jobs)]]
        first: Offset = outcome.appends[len(round_.jobs)].base_offset
        if first == round_.cursors.applied:
            round_.cursors = replace(round_.cursors, applied=first + len(round_.records))
        else:
            self.own[first] = first + len(round_.records)
        return None

    def _remember(self, round_: Round) -> None:
        self.cursors, read = round_.cursors, set(round_.read)
        for token in round_.changed if self.unwritten else ():
            self.unwritten.pop(token, None)
        for batch, tokens in round_.children.items():
            for offset, token in enumerate(tokens, round_.job_offsets[batch]):
                if (head := round_.heads[token]) is not None and head.offset < 0:
                    round_.heads[token], self.unwritten[token] = replace(head, offset=offset), None
        for token, head in round_.heads.items():
            self._heads.pop(token, None)
            if head is not None or token in read:
                self._heads[token] = head
        for token, was in round_.rewatched.items():
            head = round_.heads[token]
            if was != (watched := head.watched if head else None):
                self.watched.replace(token, was, watched)
        if len(self._heads) > 2 * CACHED_HEADS:
            self._heads = dict(list(self._heads.items())[-CACHED_HEADS:])
        if self.readers.by_token:
            self.readers.wake(round_.changed, round_.appended)
        self.written()
