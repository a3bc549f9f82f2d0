"""Dead letters that the broker writes: for share groups, for receipts, and for messages that expire.

If the dead-letter partition is in the source's Paxos group, one command stores the copies and settles the messages, so
each is dead-lettered exactly once. The broker creates the topic that way. If it is in another Paxos group (an operator
created it, or the source was recreated), the copies are stored first. Each takes a deduplication ID, so a leader that
repeats the work after a failure in between stores none twice. Reopening a message frees its ID, because it may fail
again.

The command that settles a submitted job also stores its error in the results topic (``job_results.ending_key``).

Invariant: a stored message is never settled here unless its dead letter is stored.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from hashlib import blake2b
from itertools import groupby, takewhile
from typing import NamedTuple, Protocol

from corgi.base.batches.batch import parse_header
from corgi.base.cluster.command import Buffer, CommandKind, encode_data
from corgi.base.errors import (
    BY_CODE,
    BY_NUMBER,
    DISK_FULL,
    NOT_LEADER,
    OK,
    RECORD_TOO_LARGE,
    TOPIC_EXISTS,
    UNSETTLED,
    CorgiError,
)
from corgi.base.ids import CHECKPOINTS, GroupId, Offset, TopicId
from corgi.base.jobs import dead_letters as d
from corgi.base.jobs import job_results
from corgi.base.jobs.settlements import Cause
from corgi.base.limits import BATCH_BYTES_MAX, MIB
from corgi.base.records import RecordFields, encode_batch, iter_batch
from corgi.base.topics import part_names
from corgi.base.topics.letter_topics import route_letter
from corgi.broker.queues.partition import Partition
from corgi.broker.service.end_notices import results_beside
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.waits import write
from corgi.core.delivery.ports import ReadValue
from corgi.core.state.commands import guard_producer_at
from corgi.core.state.data_records import data_record
from corgi.core.state.delays import dedup
from corgi.core.state.metadata.topics import Topic
from corgi.core.state.outcomes import Outcome
from corgi.core.state.partitions.index import Entry, PartitionLog
from corgi.core.state.queues.settled import NOTHING, Try, ranges_of
from corgi.core.state.queues.settlement_records import SettledKey, Settlement, encode_settlement
from corgi.wire.messages import AlterTopic, CreateTopic, TopicReply
from corgi.wire.queue_bounds import REASON_MAX

EXPIRED = b"expired: its queue was beyond queue_messages_max or queue_age_ms"
COMMAND_LETTERS_MAX = 100
COMMAND_BYTES = MIB  # a command is closed once its letters reach this size
SUBMIT_S = 5.0
TOPIC_CHANGE_MS = 5_000
DISK_FULL_PAUSE_S = 2.0  # for which letters that a full disk has refused are not read and submitted again
DUPLICATE = BY_CODE["duplicate"].number
DEDUP_IDS_FULL = BY_CODE["too-many-dedup-ids"].number

_ATOMIC = [guard_producer_at(0, 0)]
_Append = tuple[TopicId, int, Buffer]


class TopicAdministration(Protocol):
    async def create(self, message: CreateTopic) -> TopicReply: ...

    async def alter(self, message: AlterTopic) -> TopicReply: ...


class _Letter(NamedTuple):
    """``fields`` is None if the message has been deleted: it is settled without a copy."""

    offset: Offset
    fields: RecordFields | None = None
    stored: d.StoredRecord | None = None


class _Copy(NamedTuple):
    """One command with letters for another Paxos group than their source's."""

    group: GroupId
    appends: list[_Append]
    dedup_id: bytes | None


class _Job:
    """One call of ``bury``. Offsets move from ``unread`` to ``letters``, and from there into commands."""

    def __init__(
        self,
        part: Partition,
        group: str,
        offsets: Iterable[Offset],
        tries: Mapping[int, Try],
        done: Callable[[int], None],
        reasons: Mapping[Offset, str],
        tracebacks: Mapping[Offset, str],
        by: str,
        keep_deleted: bool,
        target: Topic | None,
    ) -> None:
        self.part = part
        self.key = SettledKey(group, part.log.topic, part.log.partition)
        self.tries = tries
        self.done = done
        self.reasons = reasons
        self.tracebacks = tracebacks
        self.keep_deleted = keep_deleted
        self.by = by
        self.target = target
        self.is_ordered = target is not None and bool(_other_groups(target, part))  # its copies are stored one by one
        self.unread = deque(sorted(offsets))
        self.letters: deque[_Letter] = deque()
        self.letter_bytes = 0

    def add(self, letter: _Letter) -> None:
        if letter.fields is not None or not self.keep_deleted:
            self.letters.append(letter)
            self.letter_bytes += _size(letter)

    def take_command(self) -> list[_Letter]:
        """Remove and return the letters of the next command. Deleted messages do not share one with copies."""
        taken: list[_Letter] = []
        size = 0
        while self.letters and len(taken) < (1 if self.is_ordered else COMMAND_LETTERS_MAX) and size < COMMAND_BYTES:
            if taken and (taken[0].fields is None) != (self.letters[0].fields is None):
                break
            taken.append(self.letters.popleft())
            size += _size(taken[-1])
        self.letter_bytes -= size
        return taken


class DeadLetterTopics:
    """Creates dead-letter topics, and changes those that cannot take a letter."""

    def __init__(self, host: ServiceHost, administration: TopicAdministration) -> None:
        self._host = host
        self._administration = administration
        self._changing: set[str] = set()

    def ready(self, source: Topic, group: str, partition: int) -> Topic | None:
        """Return the dead-letter topic, or None while it is being created or given more partitions."""
        name = part_names.dead_topic(source.name, group)
        topic = self._host.meta.topics.get(name)
        label = part_names.group_label(name, group)
        if topic is None:
            config = {"max_batch_bytes": str(BATCH_BYTES_MAX), **label}
            if source.settings.in_memory:
                config["durability"] = "memory"
            self._request(CreateTopic(name, source.partitions, config, source.name, timeout_ms=TOPIC_CHANGE_MS))
            return None
        if topic.partitions <= partition and not topic.settings.queues:
            self._request(AlterTopic(name, source.partitions, timeout_ms=TOPIC_CHANGE_MS))
            return None
        if not label.items() <= topic.config.items():  # only its readers need the label, so the letter does not wait
            self._request(AlterTopic(name, config=dict(label), timeout_ms=TOPIC_CHANGE_MS))
        return topic

    def accepts(self, topic: Topic, batch_bytes: int) -> bool:
        """Return whether the topic takes a batch of this size. If not, start raising its limit."""
        if batch_bytes <= topic.settings.max_batch_bytes:
            return True
        config: dict[str, str | None] = {"max_batch_bytes": str(d.limit_for(batch_bytes))}
        self._request(AlterTopic(topic.name, config=config, timeout_ms=TOPIC_CHANGE_MS))
        return False

    def _request(self, message: CreateTopic | AlterTopic) -> None:
        if message.name not in self._changing:
            self._host.driver.spawn(self._change(message))

    async def _change(self, message: CreateTopic | AlterTopic) -> None:
        self._changing.add(message.name)
        try:
            if isinstance(message, CreateTopic):
                reply = await self._administration.create(message)
            else:
                reply = await self._administration.alter(message)
        finally:
            self._changing.discard(message.name)
        if reply.error and reply.error != TOPIC_EXISTS and not BY_NUMBER[reply.error].retryable:
            self._host.note("dead-letters-refused", GroupId(0), f"{message.name}: {reply.message}")


class DeadLetters:
    """Writes the dead letters of all partitions that this node leads."""

    def __init__(self, host: ServiceHost, read: ReadValue, administration: TopicAdministration) -> None:
        self._host = host
        self._read = read
        self._topics = DeadLetterTopics(host, administration)
        self._paused: dict[tuple[SettledKey, Offset], float] = {}  # until when, by the first offset; oldest first

    def bury(
        self,
        part: Partition,
        group: str,
        offsets: Sequence[Offset],
        tries: Mapping[int, Try],
        done: Callable[[int], None],
        why: bytes | Mapping[Offset, str] = EXPIRED,
        by: str = "",
        *,
        keep_deleted: bool = False,
        tracebacks: Mapping[Offset, str] = NOTHING,
    ) -> None:
        """Store dead letters for these messages and settle them, in as many commands as it takes.

        ``done`` receives 0, or the number of an error. After an error some of the messages may be settled. Call again
        with the same offsets: settled messages are skipped. "unsettled" means that the dead-letter topic is not ready
        yet, or that a message cannot be read at the moment.

        A message that has been deleted is settled without a letter, or with ``keep_deleted`` left as it is.
        """
        reasons = dict.fromkeys(offsets, why.decode()) if isinstance(why, bytes) else why
        target = self.redrive_topic(part, group)
        first = SettledKey(group, part.log.topic, part.log.partition), min(offsets, default=Offset(-1))

        def ended(error: int) -> None:
            if error == DISK_FULL:
                self._paused.setdefault(first, self._host.clock.now() + DISK_FULL_PAUSE_S)
            done(error)

        self._end_pauses()
        if first in self._paused:
            self._host.later(partial(done, DISK_FULL))
        else:
            self._continue(_Job(part, group, offsets, tries, ended, reasons, tracebacks, by, keep_deleted, target))

    def _end_pauses(self) -> None:
        now = self._host.clock.now()
        for first, _ in list(takewhile(lambda item: item[1] <= now, self._paused.items())):
            del self._paused[first]

    async def free_ids(self, part: Partition, group: str, offsets: Iterable[Offset]) -> None:
        """Let these messages have new dead letters. Call it before they are reopened. Raises CorgiError."""
        topics = self._host.meta.topics
        source = topics.by_id.get(part.log.topic)
        if source is None:
            return
        topic = self.redrive_topic(part, group) or topics.get(part_names.dead_topic(source.name, group))
        if topic is None:
            return
        key = SettledKey(group, part.log.topic, part.log.partition)
        keys = tuple([self._dedup_id(part, key, offset, topic) for offset in offsets])
        body = encode_data([], records=[data_record(dedup.Freed(keys))])
        for other in _other_groups(topic, part) if keys else ():
            await write(self._host, other, CommandKind.DATA, body, timeout_s=SUBMIT_S, fence=Unfenced.REQUEST)

    def redrive_topic(self, part: Partition, group: str) -> Topic | None:
        """Return the topic that takes the place of the consumer group's dead-letter topic, if it is set and exists."""
        return self._host.meta.topics.get(part.log.settings.redrive_of(group)[0])

    def _continue(self, job: _Job) -> None:
        self._host.steps.run(self._next_command(job))

    def _next_command(self, job: _Job) -> Iterator[None]:
        """Read source batches, one per step, until there is enough for a command; then submit it."""
        log = job.part.log
        source = self._host.meta.topics.by_id.get(log.topic)
        topic = None if source is None else job.target or self._topics.ready(source, job.key.group, log.partition)
        if source is None or topic is None:
            job.done(UNSETTLED)
            return
        while job.unread and len(job.letters) < COMMAND_LETTERS_MAX and job.letter_bytes < COMMAND_BYTES:
            entry = _entry_of(log, job.unread[0])
            if self._is_settled(job, job.unread[0]):
                job.unread.popleft()
            elif entry is None:
                job.add(_Letter(job.unread.popleft()))
            else:
                value = self._read(job.part.group, entry.slot, partial(self._arrived, job, source, entry))
                if value is None or not _add_letters(job, source, entry, value):
                    return
                yield
        self._write(job, source, topic, [one for one in job.take_command() if not self._is_settled(job, one.offset)])

    def _arrived(self, job: _Job, source: Topic, entry: Entry, value: Buffer | CorgiError) -> None:
        if _add_letters(job, source, entry, value):
            self._continue(job)

    def _is_settled(self, job: _Job, offset: Offset) -> bool:
        group = self._host.groups[job.part.group]
        settled = group.machine.settled.find(job.key) if group.is_serving else None
        return settled is not None and settled.has(offset)

    def _write(self, job: _Job, source: Topic, topic: Topic, letters: Sequence[_Letter]) -> None:
        if not letters:
            self._written(job)
            return
        deduplicates = _other_groups(topic, job.part)
        home: list[_Append] = []
        copies: list[_Copy] = []
        size_max = 0
        for some in [[letter] for letter in letters] if deduplicates else [letters]:  # a command can take only one ID
            by_group: dict[GroupId, list[_Append]] = {}
            for append in self._encode(job, source, topic, some):
                by_group.setdefault(topic.group_of(append[1]), []).append(append)
                size_max = max(size_max, len(append[2]))
            home += by_group.pop(job.part.group, [])
            dedup_id = self._dedup_id(job.part, job.key, some[0].offset, topic) if deduplicates else None
            copies += [_Copy(group, appends, dedup_id) for group, appends in by_group.items()]
        if not self._topics.accepts(topic, size_max):
            job.done(UNSETTLED)
            return
        endings = self._endings(job, letters)
        home += endings
        offsets = [one.offset for one in letters]
        if letters[0].fields is None:  # without a reason, so that their traces show no dead letter
            settlement = Settlement(ranges_of(offsets), once=True, cause=Cause.RETENTION)
        else:
            why = tuple([(offset, job.reasons[offset][:REASON_MAX]) for offset in offsets])
            settlement = Settlement(ranges_of(offsets), once=True, by=job.by, why=why, stores_outcomes=bool(endings))
        batch = encode_settlement(job.key, settlement, self._host.wall_ms())
        home.append((CHECKPOINTS, int(job.part.group), batch))
        self._store(job, copies, home)

    def _endings(self, job: _Job, letters: Sequence[_Letter]) -> list[_Append]:
        """Return the errors of submitted jobs, unless the results topic would refuse them and thereby the letters."""
        part = job.part
        is_results_group = job.key.group == part.log.settings.results_group
        if not is_results_group:
            return []
        results = results_beside(self._host, part.group, part.log)
        if results is None or results.frozen or results.mirror is not None:
            return []
        now_ms = self._host.wall_ms()
        endings: list[RecordFields] = []
        for _, _, headers, _ in [one.fields for one in letters if one.fields is not None]:
            if token := job_results.token_of(headers):
                endings.append((job_results.ending_key(token), dict(headers)[d.ERROR], (), now_ms))
        if not endings:
            return []
        batch = encode_batch(endings)
        return [(results.topic, results.partition, batch)] if len(batch) <= results.batch_bytes_max else []

    def _dedup_id(self, part: Partition, key: SettledKey, offset: Offset, topic: Topic) -> bytes:
        group = self._host.groups[part.group]
        settled = group.machine.settled.find(key) if group.is_serving else None
        kind = "redrive" if topic.name == part.log.settings.redrive_of(key.group)[0] else f"dead/{topic.topic}"
        name = f"{kind}/{key.topic}/{key.partition}/{offset}/{settled.resets if settled else 0}/{key.group}"
        if settled is not None and settled.created_ms:  # a deleted consumer group's letters do not count
            name = f"{settled.created_ms}/{name}"
        return blake2b(name.encode(), digest_size=dedup.ID_BYTES).digest()

    def _encode(self, job: _Job, source: Topic, topic: Topic, letters: Sequence[_Letter]) -> list[_Append]:
        source_bytes = max([len(one.stored.batch) for one in letters if one.stored is not None], default=0)
        bytes_max = d.letter_bytes_max(source.name, source_bytes)
        routed = [
            (*route_letter(one.fields, job.key.partition, topic.partitions, topic.settings), one.stored)
            for one in letters
            if one.fields is not None
        ]
        appends: list[_Append] = []
        for (partition, small), run in groupby(routed, lambda one: (one[0], d.fits(one[1], bytes_max))):
            if small:
                batches = d.encode_letters([fields for _, fields, _ in run], bytes_max)
            else:
                batches = [d.encode_letter(fields, bytes_max, stored) for _, fields, stored in run]
            appends += [(topic.topic, partition, batch) for batch in batches]
        return appends

    def _store(self, job: _Job, copies: Sequence[_Copy], home: list[_Append]) -> None:
        """Submit the copies for other Paxos groups together. Once all are stored, submit the settlement."""
        errors: list[int] = []

        def copied(error: int) -> None:
            errors.append(error)
            if len(errors) < len(copies):
                return
            if any(errors):
                _fail(job, next(filter(None, errors)))
            else:
                self._settle(job, home)

        if job.part.ended:  # the next leader would store the same letters
            job.done(NOT_LEADER)
        elif not copies:
            self._settle(job, home)
        else:
            for copy in copies:
                self._submit_copy(job, copy, copied)

    def _submit_copy(self, job: _Job, copy: _Copy, then: Callable[[int], None]) -> None:
        def done(outcome: Outcome) -> None:
            if outcome.error == DEDUP_IDS_FULL and copy.dedup_id is not None and job.target is None:
                # A possible duplicate is better than a blocked key.
                self._submit_copy(job, copy._replace(dedup_id=None), then)
            else:
                then(OK if outcome.error == DUPLICATE else outcome.error)

        records = []
        if copy.dedup_id is not None:
            token = self._host.random.getrandbits(8 * dedup.TOKEN_BYTES).to_bytes(dedup.TOKEN_BYTES, "big")
            records.append(data_record(dedup.DedupEntry(copy.dedup_id, token, d.COPY_WINDOW_MS)))
        body = encode_data(copy.appends, _ATOMIC, records)
        self._host.submit(copy.group, CommandKind.DATA, body, done, timeout_s=SUBMIT_S, fence=Unfenced.COPY)

    def _settle(self, job: _Job, appends: list[_Append]) -> None:
        def applied(outcome: Outcome) -> None:
            if outcome.error:
                _fail(job, outcome.error)
            else:
                self._written(job)

        if job.part.ended:
            job.done(NOT_LEADER)
            return
        body = encode_data(appends, _ATOMIC)
        self._host.submit(job.part.group, CommandKind.DATA, body, applied, timeout_s=SUBMIT_S, fence=job.part.ballot)

    def _written(self, job: _Job) -> None:
        if job.unread or job.letters:
            self._continue(job)
        else:
            job.done(OK)


def portion(log: PartitionLog, offsets: Collection[Offset]) -> int:
    """Estimate how many of the first ``offsets`` fit into one command."""
    count = size = 0
    for offset in offsets:
        if count == COMMAND_LETTERS_MAX or size > COMMAND_BYTES:
            break
        entry = _entry_of(log, offset)
        if entry is not None:
            size += entry.length // entry.records
        count += 1
    return count


def _other_groups(topic: Topic, part: Partition) -> list[GroupId]:
    """Return the Paxos groups that can get a partition's letters (``route_letter``), except its own."""
    partitions = range(topic.partitions) if topic.settings.queues else [part.log.partition % topic.partitions]
    return sorted({topic.group_of(partition) for partition in partitions} - {part.group})


def _fail(job: _Job, error: int) -> None:
    job.done(UNSETTLED if error == RECORD_TOO_LARGE else error)  # the partition has not applied its new limit yet


def _size(letter: _Letter) -> int:
    return 0 if letter.fields is None else d.size_of(letter.fields)


def _entry_of(log: PartitionLog, offset: Offset) -> Entry | None:
    """Return the stored batch that covers ``offset``, if there is one."""
    i = log.find(offset)
    if offset < log.start or i >= log.count or log.entry(i).base_offset > offset:
        return None
    return log.entry(i)


def _add_letters(job: _Job, source: Topic, entry: Entry, value: Buffer | CorgiError) -> bool:
    """Turn the job's next offsets in this batch into letters. End the job and return False if it is unreadable."""
    if isinstance(value, CorgiError):
        job.done(UNSETTLED)
        return False
    wanted: list[Offset] = []
    entry = entry.batch(value, job.unread[0])
    while job.unread and job.unread[0] < entry.end_offset:
        wanted.append(job.unread.popleft())
    batch = entry.data(value)
    found = _decode(batch, entry.base_offset, wanted)
    for offset in wanted:
        if offset not in found:  # compaction has removed it from the batch
            job.add(_Letter(offset))
            continue
        position, fields = found[offset]
        tried = job.tries.get(offset)
        origin = d.Origin(source.name, job.key.partition, offset)
        attempts = 0 if tried is None else tried.attempts
        letter = d.letter(fields, origin, attempts, job.reasons[offset], traceback=job.tracebacks.get(offset, ""))
        job.add(_Letter(offset, letter, d.StoredRecord(batch, position)))
    return True


def _decode(batch: memoryview, base_offset: Offset, wanted: Sequence[Offset]) -> dict[int, tuple[int, RecordFields]]:
    """Return the position and fields of the wanted records, by offset.

    Plain topics store batches without decoding them, so a producer's records may be malformed. The first letter then
    carries the whole batch, and the others only refer to their message.
    """
    header = parse_header(batch)
    sparse = header.record_count <= header.last_offset_delta  # compacted; otherwise the position decides, as in a fetch
    offsets = set(wanted)
    try:
        return {
            offset: (position, (record.key, record.value, record.headers, record.timestamp))
            for position, record in enumerate(iter_batch(batch, checked=True, lenient=True))
            if (offset := base_offset + (record.offset - header.base_offset if sparse else position)) in offsets
        }
    except CorgiError:
        first = wanted[0] - base_offset
        found: dict[int, tuple[int, RecordFields]] = dict.fromkeys(wanted, (0, (None, None, [(d.OMITTED, b"0")], 0)))
        found[wanted[0]] = first, (None, bytes(batch), [(d.WRAPPED, b"%d" % first)], 0)
        return found
