"""This node's view of transaction records: applied locally, or reported by the leader of their Paxos group.

Either may be stale. That is harmless, because a write names the version that it replaces.

Invariant: after ``confirm``, and after a write that succeeded or lost to another, reads are at least that recent.
"""

from collections.abc import Awaitable
from zlib import crc32

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import TRANSACTIONS, GroupId, Offset
from corgi.broker.service.expiring_cache import ExpiringCache
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.waits import barrier, write
from corgi.broker.transactions.queries import RECORD
from corgi.broker.transactions.record_format import key_of
from corgi.core.state.atomic.transaction_records import ABSENT, StoredRecord, encode_record
from corgi.core.state.commands import guard_record_at

CACHE_S = 30.0  # how long a reply from a leader is cached
NO_RECORD = StoredRecord(Offset(ABSENT), 0, b"")


class Records:
    """Reads and replaces transaction records, on any node."""

    def __init__(self, host: ServiceHost, queries: Queries) -> None:
        self._host = host
        self._queries = queries
        self._reported: ExpiringCache[str, StoredRecord] = ExpiringCache(host.clock, CACHE_S)

    def home(self, name: str) -> GroupId:
        """Return the Paxos group that stores the record of ``name``."""
        return GroupId(crc32(name.encode()) % self._host.options.groups)

    def is_local(self, name: str) -> bool:
        """Return whether this node hosts that Paxos group."""
        return self._host.groups[self.home(name)].is_serving

    def cached(self, name: str) -> bool:
        """Return whether a copy from the leader is cached."""
        return self._reported.get(name) is not None

    def get(self, name: str) -> StoredRecord:
        """Return the newest known record, or NO_RECORD."""
        home = self._host.groups[self.home(name)]
        applied = home.machine.transaction_records.by_key.get(key_of(name)) if home.is_serving else None
        return max(applied or NO_RECORD, self._reported.get(name) or NO_RECORD)

    async def confirm(self, name: str, remaining_s: float) -> None:
        """Wait until ``get`` reflects every write that completed before this call."""
        if self.is_local(name):
            await barrier(self._host, self.home(name), timeout_s=remaining_s)
        if self.is_local(name):  # the group may have moved away during the barrier
            return
        before = self._reported.get(name)
        record = await self._queries.query_one(RECORD, self.home(name), key_of(name), remaining_s)
        if self._reported.get(name) is before:  # otherwise a newer record may have overtaken this reply
            self._reported.forget(name)
        self._cache(name, record or NO_RECORD)

    async def replace(
        self, name: str, version: int, body: bytes | None, remaining_s: float, *, ends: bool = True
    ) -> None:
        """Replace ``version`` with ``body``, or delete it. Raises "unsettled" if another write came first.

        A write that ``ends`` a transaction may use the last part of a full disk.
        """
        home = self.home(name)
        key = key_of(name)
        batch = encode_record(key, body, self._host.wall_ms())
        command = encode_data([(TRANSACTIONS, int(home), batch)], [guard_record_at(key, version)])
        try:
            outcome = await write(
                self._host,
                home,
                CommandKind.DATA,
                command,
                timeout_s=remaining_s,
                frees_space=ends,
                fence=Unfenced.GUARDED,
            )
        except CorgiError as error:
            if error.code == "unsettled" and not self.is_local(name):
                await self.confirm(name, remaining_s)
            raise
        if body is not None and not self.is_local(name):
            self._cache(name, StoredRecord(outcome.appends[0].base_offset, outcome.timestamp_ms, body))

    def _cache(self, name: str, record: StoredRecord) -> None:
        self._reported.put(name, max(record, self._reported.get(name) or NO_RECORD))


async def unless_overtaken(operation: Awaitable[object]) -> bool:
    """Wait for an operation on a record. Return False if another write came first, and raise any other error."""
    try:
        await operation
    except CorgiError as error:
        if error.code != "unsettled":
            raise
        return False
    return True
