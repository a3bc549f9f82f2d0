"""The coordinators' records of transactions. This state is derived only from the batches in `__transactions`.

A record's key is a kind and a name. Its value is the coordinator's complete state, or null to delete it. The state
machine does not interpret the value. The record's offset is the version that the next writer must name in a RECORD_AT
guard. So any node can coordinate any transaction: of two concurrent writers, one is refused and reads again.

Invariant: the number and total size of the records in a Paxos group are bounded.
"""

from typing import NamedTuple

from corgi.base import levels
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.limits import BATCH_BYTES_MAX, KIB, MIB
from corgi.base.records import decode_internal_batch, encode_batch

TRANSACTION = b"t"  # first byte of the key of a transactional id
PREPARED = b"p"  # first byte of the key of a prepared message
NAME_BYTES_MAX = 1_004  # of a key: the kind, 249 characters, and the partition of a prepared message
BODY_BYTES_MAX = BATCH_BYTES_MAX - 64 * KIB
RECORDS_MAX = 100_000  # prepared messages per Paxos group; below levels.SEPARATE_IDS, with the transactional IDs
BYTES_MAX = 64 * MIB  # of the same records, because prepared messages are held in memory
IDS_KEPT = 125_000  # transactional IDs per Paxos group; the leader forgets the oldest finished ones beyond this
IDS_MAX = 2 * IDS_KEPT  # new IDs wait if the leader does not keep up
ABSENT = -1  # the version of a record that does not exist


class StoredRecord(NamedTuple):
    """A record with its version and the log time at which it was written."""

    version: Offset
    log_time_ms: int
    body: bytes


Changes = dict[bytes, StoredRecord | None]


def encode_record(key: bytes, body: bytes | None, timestamp_ms: int) -> bytes:
    """Return the batch to append to `__transactions`. A body of None deletes the record."""
    return encode_batch([(key, body, (), timestamp_ms)])


def ids_max(level: levels.Level, prepared_count: int = 0) -> int:
    """Return how many transactional IDs a Paxos group keeps until they expire."""
    if level >= levels.SEPARATE_IDS:
        return IDS_KEPT
    # The IDs share one table with the prepared messages. A tenth of it stays free for new entries.
    tenth = RECORDS_MAX // 10
    return max(tenth, 9 * tenth - prepared_count)


class TransactionRecords:
    """The records of one Paxos group.

    Attributes:
        id_keys: The keys of the transactional IDs, the least recently written first.
        changed: The written keys, until a service clears it.
    """

    __slots__ = ("by_key", "bytes", "changed", "id_keys", "prepared_bytes")

    def __init__(self) -> None:
        self.by_key: dict[bytes, StoredRecord] = {}
        self.bytes = 0
        self.id_keys: dict[bytes, None] = {}
        self.prepared_bytes = 0
        self.changed: dict[bytes, None] = {}

    @property
    def prepared_count(self) -> int:
        return len(self.by_key) - len(self.id_keys)

    def version(self, key: bytes) -> int:
        found = self.by_key.get(key)
        return ABSENT if found is None else found.version

    def stage(self, batch: Buffer, base_offset: Offset, log_time_ms: int, level: levels.Level) -> Changes:
        """Return the changes that a batch would make. Raises CorgiError, the same on every replica."""
        records = decode_internal_batch(batch, "__transactions")
        changes: Changes = {}
        is_shared = level < levels.SEPARATE_IDS
        grown = added = added_ids = 0
        for offset, record in enumerate(records, base_offset):
            key, body = record.key or b"", record.value
            if key[:1] not in (TRANSACTION, PREPARED) or not 2 <= len(key) <= NAME_BYTES_MAX:
                raise CorgiError("invalid-argument", "a record of __transactions has an invalid key")
            if body is None:
                changes[key] = None
                continue
            if len(body) > BODY_BYTES_MAX:
                raise CorgiError("record-too-large", f"a record of __transactions has at most {BODY_BYTES_MAX} bytes")
            present = self.by_key.get(key)
            if is_shared or key[:1] == PREPARED:
                grown += len(body) - (0 if present is None else len(present.body))
                added += present is None
            else:
                added_ids += present is None
            changes[key] = StoredRecord(Offset(offset), log_time_ms, body)
        count, size = (len(self.by_key), self.bytes) if is_shared else (self.prepared_count, self.prepared_bytes)
        is_full = grown > 0 and (size + grown > BYTES_MAX or (added and count + added > RECORDS_MAX))
        if is_full or (added_ids and len(self.id_keys) + added_ids > IDS_MAX):
            raise CorgiError("overloaded", "this Paxos group holds too many transactions and prepared messages")
        return changes

    def commit(self, changes: Changes) -> Changes:
        """Apply staged changes, and return the changes that undo them."""
        before: Changes = {}
        for key, record in changes.items():
            present = before[key] = self.by_key.pop(key, None)
            grown = 0 if present is None else -len(present.body)
            self.id_keys.pop(key, None)
            if record is not None:
                self.by_key[key] = record
                grown += len(record.body)
            self.bytes += grown
            if key[:1] == PREPARED:
                self.prepared_bytes += grown
            elif record is not None:
                self.id_keys[key] = None
            self.changed[key] = None
        return before
