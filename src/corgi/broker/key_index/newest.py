"""Reading the newest messages of many keys, for other services. Unlike ``lookups``, it uses no barrier."""

from collections.abc import Sequence
from functools import partial

from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import GroupId
from corgi.base.jobs.job_results import supplement_in
from corgi.broker.key_index.index import KeyIndex
from corgi.broker.key_index.key_search import LOOKUP_COST, KeySearch, LastBatch
from corgi.broker.key_index.runs import UnreadableRun
from corgi.broker.key_index.service import KeyIndexes
from corgi.broker.service.delivering import DeliveryService
from corgi.broker.service.futures import Future
from corgi.broker.service.tasks import WAIT, Steps, Task, run_task
from corgi.core.state.partitions.index import PartitionLog
from corgi.wire.lookup_messages import KeyRecord

EAGER_STEPS = 4  # the indexer needs only a step for the last few messages, which is much less than a sleep
SLEEPS_MAX = 500  # about five seconds
CANDIDATES_PER_LOOKUP = 8
_REBUILT = "the partition's key index is being rebuilt"


class NewestMessages:
    """Reads from this node's replica of a compacted partition."""

    def __init__(self, indexes: KeyIndexes, delivering: DeliveryService) -> None:
        self._indexes = indexes
        self._delivering = delivering

    def read(
        self, group: GroupId, log: PartitionLog, keys: Sequence[bytes], bytes_max: int
    ) -> Future[list[KeyRecord | None]]:
        """Return the newest message of each key, or only of the first keys if their values reach ``bytes_max``."""
        return run_task(partial(self._read, group, log, keys, bytes_max), self._delivering.schedule.wake)

    def present(self, group: GroupId, log: PartitionLog, keys: Sequence[bytes]) -> Future[list[KeyRecord | None]]:
        """Like ``read``, but return any message of each key, without its value. Keys in one batch share a search."""
        return run_task(partial(self._present, group, log, keys), self._delivering.schedule.wake)

    def candidates(self, group: GroupId, log: PartitionLog, keys: Sequence[bytes]) -> Future[list[bytes]]:
        """Return the keys that may have a message. For an absent key, this is much cheaper than ``read``."""
        return run_task(partial(self._candidates, group, log, keys), self._delivering.schedule.wake)

    def _candidates(self, group: GroupId, log: PartitionLog, keys: Sequence[bytes], task: Task) -> Steps[list[bytes]]:
        end = log.end
        index = yield from self._index(group, log, end, task)
        yield LOOKUP_COST * len(keys) // CANDIDATES_PER_LOOKUP
        if self._indexes.of(group, index.log) is not index:
            raise CorgiError("unsettled", _REBUILT)
        try:
            return [key for key in keys if index.find(index.hash_of(key), log.start, end, 1)[0]]
        except UnreadableRun as error:
            self._indexes.failed(index, error)
            raise CorgiError("unsettled", _REBUILT) from error

    def _present(
        self, group: GroupId, log: PartitionLog, keys: Sequence[bytes], task: Task
    ) -> Steps[list[KeyRecord | None]]:
        end = log.end
        index = yield from self._index(group, log, end, task)
        last_batch: LastBatch = {}
        wanted = set(keys)
        found: dict[bytes | None, KeyRecord] = {}
        for key in keys:
            if key not in found and (yield from self._newest(index, group, key, end, last_batch, task)):
                for batch in last_batch.values():  # the committed one in which the search has ended
                    for offset, record in batch.items():
                        if record.key in wanted and record.value is not None and offset >= log.start:
                            found[record.key] = KeyRecord(offset, record.timestamp, None, tuple(record.headers))
        return list(map(found.get, keys))

    def _read(
        self, group: GroupId, log: PartitionLog, keys: Sequence[bytes], bytes_max: int, task: Task
    ) -> Steps[list[KeyRecord | None]]:
        end = log.end
        index = yield from self._index(group, log, end, task)
        last_batch: LastBatch = {}
        found: list[KeyRecord | None] = []
        neighbours: dict[bytes | None, int] = {}  # the last offset of each key in ``batch``
        batch: dict[int, DecodedRecord] = {}  # the committed one in which a search has ended last
        size = 0
        for key in keys:
            one = batch.get(offset := neighbours.get(key, -1))
            if one is not None and one.value is not None and self._is_newest(index, group, key, offset, end):
                records = [KeyRecord(offset, one.timestamp, one.value, tuple(one.headers))]
                if not len(found) % CANDIDATES_PER_LOOKUP:
                    yield LOOKUP_COST
            else:
                records = yield from self._newest(index, group, key, end, last_batch, task)
                if len(found) + 1 < len(keys) and (latest := next(iter(last_batch.values()), batch)) is not batch:
                    batch, neighbours = latest, {record.key: at for at, record in latest.items()}
            found.append(records[0] if records else None)
            size += sum([len(one.value or b"") + len(supplement_in(one.headers)) for one in records])
            if size >= bytes_max:
                break
        return found

    def _is_newest(self, index: KeyIndex, group: GroupId, key: bytes, offset: int, end: int) -> bool:
        """Return whether a committed message is certainly its key's last. That is much cheaper than a search."""
        if not (index.log.start <= offset < end and self._indexes.of(group, index.log) is index):
            return False
        try:
            return not any(index.find(name, offset + 1, end, 1)[0] for name in index.names_of_key(key))
        except UnreadableRun:  # the search reports it
            return False

    def _newest(
        self, index: KeyIndex, group: GroupId, key: bytes, end: int, last_batch: LastBatch, task: Task
    ) -> Steps[list[KeyRecord]]:
        try:
            records = yield from KeySearch(index, group, self._delivering.values, last_batch, task, key).newest(0, end)
        except UnreadableRun as error:
            self._indexes.failed(index, error)
            raise CorgiError("unsettled", _REBUILT) from error
        if not records and self._indexes.of(group, index.log) is not index:
            raise CorgiError("unsettled", _REBUILT)
        return records

    def _index(self, group: GroupId, log: PartitionLog, end: int, task: Task) -> Steps[KeyIndex]:
        for step in range(EAGER_STEPS + SLEEPS_MAX):
            if not log.open:
                raise error_from_number(*log.why_ended)
            index = self._indexes.for_lookup(group, log)
            if index is not None and not index.awaits(0, end):
                return index
            if step < EAGER_STEPS:
                yield LOOKUP_COST
            else:
                self._indexes.wake_soon(task)
                yield WAIT
        raise CorgiError("timeout", "the partition's key index is still being built")
