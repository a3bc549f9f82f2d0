"""The replicated state of a group, and the code path that appends a client's record batch to a partition.

Invariant: a rejected batch changes nothing, and ``roll_back`` undoes exactly the changes made since ``recording``.
"""

import struct
from collections.abc import Callable, Mapping

from corgi.base import errors, levels
from corgi.base.auth.directory import EMPTY
from corgi.base.batches.batch import (
    ATTRIBUTE_LOG_APPEND_TIME,
    ATTRIBUTE_TRANSACTIONAL,
    HEADER_BYTES,
    LENGTH_OVERHEAD,
    MAGIC,
)
from corgi.base.batches.batch_digests import DIGEST_FROM, DIGEST_TO, digest_of, is_stated
from corgi.base.cluster.command import NO_WRITER, Buffer
from corgi.base.cluster.replica_sets import ReplicaSet
from corgi.base.errors import CorgiError
from corgi.base.ids import (
    DELAY,
    FIRST_USER_TOPIC,
    META,
    SYSTEM_TOPIC_NAMES,
    Elapsed,
    GroupId,
    LeaderEpoch,
    Offset,
    Slot,
    TopicId,
)
from corgi.base.jobs.dead_letters import LARGE_LETTER_BYTES_MAX
from corgi.base.limits import BATCH_BYTES_MAX, CLOCK_SKEW_MS_MAX
from corgi.base.support.offset_ranges import Range
from corgi.base.support.tuples import new
from corgi.core.state.atomic.partition_transactions import Aborted, PartitionTransactions
from corgi.core.state.atomic.queue_transactions import QueueTransactions
from corgi.core.state.atomic.transaction_records import TransactionRecords
from corgi.core.state.atomic.transactions import Transactions
from corgi.core.state.backups import NO_BACKUPS
from corgi.core.state.consumers.consumer_groups import ConsumerGroups
from corgi.core.state.consumers.cursors import Cursors
from corgi.core.state.delays.dedup import DedupIds
from corgi.core.state.delays.schedules import Schedules
from corgi.core.state.delays.timers import Timers
from corgi.core.state.metadata.nodes import Nodes
from corgi.core.state.metadata.producer_names import ProducerNames
from corgi.core.state.metadata.topics import Topics
from corgi.core.state.outcomes import AppendResult, Window
from corgi.core.state.partitions.index import LIES_ELSEWHERE, Dropped, FrozenLog, Mark, PartitionLog
from corgi.core.state.partitions.producers import Producer, judge
from corgi.core.state.partitions.store_ownership import NO_STORE_STATE
from corgi.core.state.partitions.stored_objects import NO_OBJECTS
from corgi.core.state.queues import job_endings
from corgi.core.state.queues.ending_ranges import EndingRanges, Reason
from corgi.core.state.queues.settled import Settled
from corgi.core.state.queues.settled_sets import SettledSets
from corgi.core.state.queues.settlement_records import SettledKey
from corgi.core.state.retry_horizon import RetryHorizon
from corgi.core.state.timeline import Timeline

# Batch header fields: length, magic, attributes, last offset delta, max timestamp, producer id, epoch, sequence, count
_FIELDS = struct.Struct(">8xi4xb4xhi8xqqhii")
_BATCH = _FIELDS.unpack_from
_CODEC_MAX = 4
# Compaction removes a finished timer completely, including its tombstone.
TIMERS_CONFIG = {"cleanup": "compact", "delete_retention_ms": "0", "min_cleanable_dirty_ratio": "0.2"}

_NOWHERE = Offset(-1)
_NOT_OPEN = AppendResult(errors.PARTITION_NOT_OPEN, _NOWHERE)
_MIRRORED = AppendResult(errors.TOPIC_MIRRORED, _NOWHERE)
_FROZEN = AppendResult(errors.TOPIC_FROZEN, _NOWHERE)
_TOO_LARGE = AppendResult(errors.RECORD_TOO_LARGE, _NOWHERE)
_CORRUPT = AppendResult(errors.CORRUPT_BATCH, _NOWHERE)
_NO_TRANSACTION = AppendResult(errors.INVALID_ARGUMENT, _NOWHERE)

Undo = Callable[[], object]
type View = Callable[[GroupState, Buffer, Offset], Undo]  # see ``views``

assert _FIELDS.size == HEADER_BYTES


class GroupState:
    """The replicated state of one group, as of slot ``applied``.

    ``log_time_ms`` is the date of the latest value. ``elapsed_ms`` measures durations, and never goes back. Below
    ``levels.ELAPSED_TIME`` they are equal: the highest date so far, until a LOG_TIME command corrects it.

    ``leader_node`` and ``leader_ballot`` come from the last epoch record, and are 0 before the first. While a snapshot
    is being captured, ``before_change`` is called with a partition before its first change in a turn.
    """

    def __init__(self, group: GroupId, groups: int, views: Mapping[TopicId, View]) -> None:
        self._views = views
        self.group = group
        self.groups = groups
        self.applied = Slot(0)
        self.level = levels.FIRST if group < groups else levels.REPLICA_SETS  # the feature level in force
        self.log_time_ms = 0
        self.log_time_was_ms = 0  # the highest log time before any correction
        self.elapsed_ms = Elapsed(0)
        self.timed_writer = NO_WRITER  # whose values advance it: the leader's, until another ballot's value is chosen
        self.date_shift_ms = 0  # about the date minus the elapsed time; small differences do not change it
        self.dedup_until_ms = 0  # when the last deduplication window ends; kept from levels.ELAPSED_TIME on
        self.timeline = Timeline()
        self.retry_horizon = RetryHorizon()
        self.epoch = LeaderEpoch(0)
        self.leader_node = 0
        self.leader_ballot = 0
        self.replica_set = ReplicaSet()
        self.backups = NO_BACKUPS
        self.objects = NO_OBJECTS
        self.store = NO_STORE_STATE
        self.closed_version = 0  # the highest version of `__meta/0` at which a partition was closed here
        self.producers_expired_below = 0
        self.partitions: dict[tuple[TopicId, int], PartitionLog] = {}
        self.open_partitions: dict[TopicId, list[int]] = {}  # the partitions of user topics that are open here
        self.append_time_topics: set[TopicId] = set()  # those that have LogAppendTime or are about to; not replicated
        self.tiered_topics: set[TopicId] = set()  # those that have a local retention; not replicated
        self.topics = Topics(groups) if group == 0 else None
        self.nodes = Nodes()
        self.directory = EMPTY  # users, rules and tokens; only in group 0
        self.cursors = Cursors()
        self.settled = SettledSets()
        self.timers = Timers()
        self.dedup_ids = DedupIds()
        self.schedules = Schedules()
        self.consumer_groups = ConsumerGroups()
        self.producer_names = ProducerNames()
        self.transactions = Transactions()
        self.queue_transactions = QueueTransactions()
        self.transaction_records = TransactionRecords()
        self.windows: dict[int, Window] = {}  # by node
        self._moved: list[PartitionLog] = []
        self._opened: dict[TopicId, None] = {}
        self.before_change: Callable[[PartitionLog], None] | None = None
        self.eventful = True  # more has changed than the ends of topics without queues; the broker resets it
        self.stored = 0  # batches of the current value that were added to an index
        self.work = 0  # cost of the current value: commands, batches, and partitions opened, closed or trimmed
        self.dropped: list[Dropped] = []  # data no longer referenced by any index, until the broker collects it
        self._undo: list[Callable[[], object]] | None = None
        for topic in SYSTEM_TOPIC_NAMES:
            if topic != META or group == 0:
                log = PartitionLog(topic, group)
                log.batch_bytes_max = BATCH_BYTES_MAX
                if topic == DELAY:
                    log.configure(TIMERS_CONFIG)
                self.partitions[topic, group] = log

    def append(
        self, value: Buffer, topic: TopicId, partition: int, at: int, length: int, accepted: bool = False
    ) -> AppendResult:
        """Append the batch ``value[at : at + length]`` of the slot being applied, or reject it.

        ``accepted``: the topic accepted its messages earlier, so its present size limit does not apply.
        """
        log = self.partitions.get((topic, partition))
        if log is None or log.mirror is not None or log.frozen:
            return _answer_when_closed(log, value, at, length)
        if length < HEADER_BYTES:
            return _CORRUPT
        declared, magic, attributes, delta, newest_ms, producer_id, epoch, first, count = _BATCH(value, at)
        if (
            declared + LENGTH_OVERHEAD != length
            or length > log.batch_bytes_max
            or magic != MAGIC
            or delta < 0
            or count != delta + 1
            or not 0 <= attributes <= _CODEC_MAX
            or log.transactions is not None
        ):
            is_batch = declared + LENGTH_OVERHEAD == length and magic == MAGIC and delta >= 0 and count == delta + 1
            attributes = self.without_append_time(topic, attributes)
            refused = self._examine(log, is_batch, length, attributes, producer_id, epoch, accepted)
            if refused is not None:
                return refused
        producer: Producer | None = None
        if producer_id >= 0:
            producer = log.producers.get(producer_id)
            # Fast path: the next batch of a known producer needs no sequence check.
            is_next = producer is not None and producer.next_sequence == first and producer.epoch == epoch
            if not is_next and not _has_reused(log, producer, memoryview(value)[at : at + length]):
                expired = producer_id < self.producers_expired_below
                answer, producer = judge(producer, epoch, first, delta, expired=expired)
                if answer is not None:
                    return answer
        if topic < FIRST_USER_TOPIC or self._undo is not None or attributes > _CODEC_MAX:
            self.eventful = True
            refused = self._prepare(log, value, at, length, producer_id, attributes)
            if refused is not None:
                return refused
        if not log.moved:
            self.moved(log)
            self.eventful |= log.settings.queues
        time_ms = newest_ms if newest_ms >= 0 else self.index_time(newest_ms)
        base_offset = log.append(self.applied, at, length, count, time_ms, self.epoch)
        if producer is not None:
            grown = producer if self.before_change is None else producer.copy()  # a snapshot may hold the old one
            digest = value[at + DIGEST_FROM : at + DIGEST_TO] if self.level >= levels.BATCH_DIGESTS else b""
            grown.remember(first, delta, base_offset, self.elapsed_ms, digest)
            log.producers[producer_id] = grown
        self.stored += 1
        return new(AppendResult, (errors.OK, base_offset))

    def without_append_time(self, topic: TopicId, attributes: int) -> int:
        """Return a batch's attributes without the flag LogAppendTime, if the batch may have it."""
        allowed = self.level >= levels.APPEND_TIME and topic >= FIRST_USER_TOPIC
        return attributes & ~ATTRIBUTE_LOG_APPEND_TIME if allowed else attributes

    def is_placeholder(self, value: Buffer, at: int, length: int) -> bool:
        """Return whether this is a bare batch header whose records are in other batches of the command."""
        return length == HEADER_BYTES and self.level >= levels.DELAYS and _BATCH(value, at)[-1] == 0

    def apply_placeholder(
        self, value: Buffer, topic: TopicId, partition: int, at: int, _length: int
    ) -> tuple[AppendResult, bool]:
        """Check a producer's batch by its header and advance the producer's sequence, without storing anything.

        The batch's records are in the same command. Returns the result, and whether the batch is a duplicate.
        An entry of no sequences introduces an unknown producer, whose lower sequences may still arrive from a spool.
        """
        log = self.partitions.get((topic, partition))
        if log is None or log.dormant:
            result = _answer_when_closed(log, value, at, HEADER_BYTES)
            return result, not result.error
        _, magic, _, delta, _, producer_id, epoch, first, _ = _BATCH(value, at)
        introduces = delta == -1 and self.level >= levels.EMPTY_PLACEHOLDERS and producer_id not in log.producers
        if magic != MAGIC or (delta < 0 and not introduces) or producer_id < 0 or topic < FIRST_USER_TOPIC:
            return _CORRUPT, False
        if log.transactions is not None and producer_id in log.transactions.open:
            return _NO_TRANSACTION, False
        known = log.producers.get(producer_id)
        expired = introduces or producer_id < self.producers_expired_below
        header = value[at : at + HEADER_BYTES]
        is_reused = known is not None and known.has_reused(epoch, first, delta, header)
        answer, producer = (None, known) if is_reused else judge(known, epoch, first, delta, expired=expired)
        if answer is not None or producer is None:
            return answer or _CORRUPT, answer is not None and not answer.error
        self.touch(log)
        if self._undo is not None:
            self._undo.append(_producer_before(log, producer_id))
        grown = producer if self.before_change is None else producer.copy()
        digest = digest_of(header) if self.level >= levels.BATCH_DIGESTS else b""
        grown.remember(first, delta, _NOWHERE, self.elapsed_ms, digest)  # its records have no single base offset
        log.producers[producer_id] = grown
        return AppendResult(errors.OK, _NOWHERE), False

    def index_time(self, timestamp_ms: int) -> int:
        """Return the time under which a batch with records is indexed. Without a timestamp, that is the log time.

        The index keeps running maxima, so such a batch would otherwise be as old as the batches before it.
        """
        return self.log_time_ms if timestamp_ms < 0 and self.level >= levels.DATED_BATCHES else timestamp_ms

    def stored_at(self, value: Buffer, topic: TopicId, partition: int, at: int, length: int) -> Offset | None:
        """Return the offset at which this batch was stored before, according to its producer's sequence numbers.

        Returns None if it was not stored, and -1 if that cannot be determined.
        """
        log = self.partitions.get((topic, partition))
        if log is None or length < HEADER_BYTES:
            return _NOWHERE
        _, _, _, delta, _, producer_id, epoch, first, _ = _BATCH(value, at)
        producer = log.producers.get(producer_id)
        if producer is None:
            return _NOWHERE if producer_id < self.producers_expired_below else None
        return producer.offset_of(first, delta) if producer.epoch == epoch else None

    def _examine(
        self,
        log: PartitionLog,
        is_batch: bool,
        length: int,
        attributes: int,
        producer_id: int,
        epoch: int,
        accepted: bool,
    ) -> AppendResult | None:
        """Validate a batch that is off the fast path (malformed, or transactions are involved).

        Return a rejection or None.
        """
        large_timer = log.topic == DELAY and self.level >= levels.LARGE_BATCHES
        if is_batch and length > (LARGE_LETTER_BYTES_MAX if large_timer or accepted else log.batch_bytes_max):
            return _TOO_LARGE
        if not is_batch or not 0 <= attributes & ~ATTRIBUTE_TRANSACTIONAL <= _CODEC_MAX:
            return _CORRUPT
        if attributes <= _CODEC_MAX:
            outside = log.transactions is not None and producer_id in log.transactions.open
            return _NO_TRANSACTION if outside else None  # its producer has a transaction open here
        if producer_id < 0 or self._undo is not None or log.topic < FIRST_USER_TOPIC:
            return _NO_TRANSACTION  # a single command is atomic without a transaction
        code = self.transactions.admits(producer_id, epoch, log)
        return AppendResult(errors.BY_CODE[code].number, _NOWHERE) if code else None

    def moved(self, log: PartitionLog) -> None:
        """Mark the partition as changed, so that its readers are notified. Call this before changing it."""
        if self.before_change is not None:
            self.before_change(log)
        if not log.moved:
            log.moved = True
            self._moved.append(log)

    def touch(self, log: PartitionLog) -> None:
        """Let a running snapshot copy the partition, if it has not yet, before the partition changes."""
        if self.before_change is not None:
            self.before_change(log)

    @property
    def log_time_max_ms(self) -> int:
        """The highest log time ever reached. Producer ids derive from log time and must not be reused."""
        return max(self.log_time_ms, self.log_time_was_ms)

    @property
    def quiet(self) -> bool:
        """Whether no partition has changed since readers were last notified, so that a snapshot may start."""
        return not self._moved

    def adopt(
        self,
        other: GroupState,
        partitions: dict[tuple[TopicId, int], FrozenLog],
        aborted: dict[tuple[TopicId, int], list[Aborted]],
    ) -> None:
        """Replace this state with ``other`` and these partitions.

        References to surviving partition objects stay valid.
        """
        self.applied, self.log_time_ms, self.epoch = other.applied, other.log_time_ms, other.epoch
        self.level = other.level
        self.eventful = True
        self.elapsed_ms, self.dedup_until_ms = other.elapsed_ms, other.dedup_until_ms
        self.log_time_was_ms, self.timeline = other.log_time_was_ms, other.timeline
        self.retry_horizon = other.retry_horizon
        self.leader_node, self.leader_ballot = other.leader_node, other.leader_ballot
        self.timed_writer, self.date_shift_ms = other.timed_writer, other.date_shift_ms
        self.replica_set = other.replica_set
        self.backups, self.objects = other.backups, other.objects
        self.store = other.store
        self.closed_version = other.closed_version
        self.producers_expired_below = other.producers_expired_below
        self.windows = other.windows
        self.directory = other.directory
        self.cursors = other.cursors
        other.settled.changed.reset.update(dict.fromkeys(key for key, _ in self.settled.items()))
        self.settled = other.settled
        other.timers.renewed = True
        self.timers = other.timers
        self.dedup_ids, self.schedules = other.dedup_ids, other.schedules
        self.consumer_groups = other.consumer_groups
        self.producer_names = other.producer_names
        self.transactions = other.transactions
        self.queue_transactions = other.queue_transactions
        changed = dict.fromkeys((*self.transaction_records.by_key, *other.transaction_records.by_key))
        self.transaction_records = other.transaction_records
        self.transaction_records.changed.update(changed)
        for key in [key for key in self.partitions if key not in partitions]:
            log = self.partitions.pop(key)
            log.close()
            self.moved(log)
        self.open_partitions, self.append_time_topics, self.tiered_topics = {}, set(), set()
        for key, frozen in partitions.items():
            log = self.partitions.setdefault(key, PartitionLog(*key))
            log.become(frozen)
            if key[0] == DELAY:
                log.configure(TIMERS_CONFIG)
            self.moved(log)
            if key[0] >= FIRST_USER_TOPIC:
                self.open_partitions.setdefault(key[0], []).append(key[1])
                self.opened(key[0])
        for key, ranges in aborted.items():
            self.partitions[key].transactions = PartitionTransactions(ranges)
        self.transactions.attach(self.partitions, self.cursors)
        self.nodes.commit(other.nodes.view)
        if self.topics is not None and other.topics is not None:
            gone = [name for name in self.topics.by_name if name not in other.topics.by_name]
            self.topics.commit({**dict.fromkeys(gone), **other.topics.by_name}, other.topics.end)
            self.topics.deleted_names = other.topics.deleted_names
        self.dropped = []

    def leave(self) -> None:
        """Close all partitions because the group is no longer hosted here. Their readers are sent to another node."""
        for log in self.partitions.values():
            if log.open:
                log.why_ended = LIES_ELSEWHERE
                log.close()
                self.moved(log)
        self.partitions = {}
        self.open_partitions = {}

    def advance_retry_horizon(self) -> int:
        """Return the time up to which ended timers and deduplication IDs may be forgotten, once they are old enough."""
        if not levels.LONGER_HISTORY <= self.level < levels.ELAPSED_TIME:
            return self.elapsed_ms
        self.retry_horizon = self.retry_horizon.at(self.log_time_ms)
        return self.retry_horizon.time_ms

    def log_time_after(self, date_ms: int) -> int:
        """Return the log time after a value with this date. Dates of different nodes are not exactly equal."""
        steps_back = self.level >= levels.ELAPSED_TIME and date_ms < self.log_time_ms - CLOCK_SKEW_MS_MAX
        return date_ms if steps_back else max(date_ms, self.log_time_ms)

    def date_of(self, moment_ms: int) -> int:
        """Return the date of a moment in elapsed time, for display. It is too late for one before an outage."""
        return moment_ms + self.date_shift_ms

    def is_dormant(self, topic: TopicId) -> bool:
        """Return whether any of the topic's partitions here follows a mirror, or is frozen."""
        return any(self.partitions[topic, partition].dormant for partition in self.open_partitions.get(topic, ()))

    def restart_idle_times(self) -> None:
        """Count every consumer group as used now, because until now its consumers could not show that they exist."""
        if self.level >= levels.IDLE_GROUPS:
            self.consumer_groups.idle_from_ms = self.elapsed_ms

    def tracks_void(self, log: PartitionLog) -> bool:
        """Return whether the partition's offsets that hold no job are settled as they arise."""
        return log.settings.queues and self.level >= levels.QUEUE_TRANSACTIONS

    def settled_set(self, group: str, log: PartitionLog) -> Settled:
        """Return a consumer group's settled set, or the one with which it would start."""
        found = self.settled.find(SettledKey(group, log.topic, log.partition))
        return found or self.queue_transactions.initial_set(log)

    def visible_set(self, group: str, log: PartitionLog) -> Settled:
        """Like ``settled_set``, for counts and lists: the jobs of open transactions do not exist yet."""
        return self.queue_transactions.with_undecided(self.settled_set(group, log), log)

    def ending_of(self, log: PartitionLog, offset: int) -> Reason | None:
        """Return why the job at this offset has ended for the partition's ``results_group``, or None if it is open.

        The reason is NONE or REOPENED_NONE if the job has ended before feature level 9, and can be NONE for a job that
        has stored a result in another cluster. It means nothing for an offset without a job.
        """
        if offset >= log.start and not self.settled_set(log.settings.results_group, log).has(offset):
            return None
        reason = self.settled.endings_of(log).at(offset).reason
        return Reason.RESULT if reason is Reason.NONE and offset >= self.results_implied_from(log) else reason

    def results_implied_from(self, log: PartitionLog) -> int:
        """Return the offset from which a settled job without a recorded ending has stored a result."""
        if self.level < levels.RECORDED_ENDINGS:
            return log.end
        return job_endings.implied_from(self.settled.endings_of(log), log)

    def record_ending(self, key: SettledKey, offsets: Range, reason: Reason) -> None:
        """Record why open jobs have ended without a settlement. It cannot be rolled back."""
        log = self.partitions.get((key.topic, key.partition))
        if log is not None and self.records_endings(log, key.group) and offsets[0] >= log.start:
            self.settled.put_endings(log, job_endings.ended(self.settled.endings_of(log), log, [offsets], reason))

    def trimmed(self, log: PartitionLog, first: Offset) -> None:
        """Record that the log start has moved up from ``first``. A standby gets the endings from its primary."""
        self.settled.trimmed(log, first)
        group = log.settings.results_group
        if self.records_endings(log, group) and (log.mirror is None or group in log.mirror.own):
            settled = self.settled.find(SettledKey(group, log.topic, log.partition)) or Settled()
            self.settled.put_endings(log, job_endings.after_deletion(self.settled.endings_of(log), log, settled, first))

    def begin_recording_endings(self) -> None:
        """Note that any job from before feature level 9 may have ended, and may have been reopened."""
        for log in self.partitions.values():
            if log.settings.results_group and log.end:
                self.settled.put_endings(log, EndingRanges(reopened_to=log.end, recorded_from=log.end))

    def records_endings(self, log: PartitionLog, group: str) -> bool:
        """Return whether the partition records why the jobs of this consumer group end."""
        return bool(group) and group == log.settings.results_group and self.level >= levels.RECORDED_ENDINGS

    def opened(self, topic: TopicId) -> None:
        """Record that a topic's partitions were opened, changed or closed."""
        self._opened[topic] = None
        partitions_here = self.open_partitions.get(topic)
        log = self.partitions.get((topic, partitions_here[0])) if partitions_here else None
        if log is not None and log.settings.uses_append_time:
            self.append_time_topics.add(topic)
        else:
            self.append_time_topics.discard(topic)
        if log is not None and log.settings.offloads:
            self.tiered_topics.add(topic)
        else:
            self.tiered_topics.discard(topic)

    def recording(self) -> None:
        """Start recording an undo log for appends."""
        self._undo = []

    @property
    def is_recording(self) -> bool:
        return self._undo is not None

    def keep(self) -> None:
        self._undo = None

    def roll_back(self) -> None:
        """Undo the appends since ``recording``, in reverse order."""
        undo, self._undo = self._undo or [], None
        for step in reversed(undo):
            step()

    def _prepare(
        self, log: PartitionLog, value: Buffer, at: int, length: int, producer_id: int, attributes: int
    ) -> AppendResult | None:
        """Prepare an append: update the view of an internal topic, and record the undo steps.

        For a transactional batch, record instead that the transaction has written to the partition. That is never
        undone.
        """
        if attributes > _CODEC_MAX:
            self.transactions.appended(producer_id, log, log.end)
            if self.tracks_void(log):
                self.queue_transactions.appended(log, producer_id, _BATCH(value, at)[-1])
            return None
        undone = self._undo
        view = self._views.get(log.topic)
        if view is not None:
            try:
                undo = view(self, value[at : at + length], log.end)
            except CorgiError as error:
                return AppendResult(error.kind.number, _NOWHERE)
            if undone is not None:
                undone.append(undo)
        if undone is not None:
            mark, stored = log.mark(), self.stored
            undone.append(lambda: self._roll_back(log, mark, stored))
            if producer_id >= 0:
                undone.append(_producer_before(log, producer_id))
        return None

    def _roll_back(self, log: PartitionLog, mark: Mark, stored: int) -> None:
        log.roll_back(mark)
        self.stored = stored


def _answer_when_closed(log: PartitionLog | None, value: Buffer, at: int, length: int) -> AppendResult:
    """Refuse a batch, unless it repeats one from before a freeze. Its producer must learn that it was stored."""
    if log is None:
        return _NOT_OPEN
    if log.mirror is not None:
        return _MIRRORED
    if length < HEADER_BYTES:
        return _CORRUPT
    _, _, _, delta, _, producer_id, epoch, first, _ = _BATCH(value, at)
    producer = log.producers.get(producer_id)
    if producer is None or producer.epoch != epoch or _has_reused(log, producer, memoryview(value)[at : at + length]):
        return _FROZEN
    offset = producer.offset_of(first, delta)
    return _FROZEN if offset is None else AppendResult(errors.OK, offset)


def _has_reused(log: PartitionLog, producer: Producer | None, batch: memoryview) -> bool:
    """Return whether a batch is new although its sequences are not.

    KafkaJS also reuses those of a failed `send` when it repeats the aborted transaction, with the same records.
    """
    if producer is None:
        return False
    _, _, attributes, delta, _, producer_id, epoch, first, _ = _BATCH(batch)
    if producer.has_reused(epoch, first, delta, batch):
        return True
    if not (attributes & ATTRIBUTE_TRANSACTIONAL and producer.digests and is_stated(digest_of(batch))):
        return False
    offset = producer.offset_of(first, delta) if epoch == producer.epoch else None
    return offset is not None and log.transactions is not None and log.transactions.hides(producer_id, offset)


def _producer_before(log: PartitionLog, producer_id: int) -> Undo:
    """Return an undo step that restores the producer's current state."""
    producer = log.producers.get(producer_id)
    if producer is None:
        return lambda: log.producers.pop(producer_id, None)
    twin = producer.copy()
    return lambda: log.producers.update({producer_id: twin})
