"""Resets below feature level 9, where only the coordinator's memory knows them.

An interrupted reset is completed only if its client repeats the request. Consumers may continue before that, so each
write has a deduplication ID. Another reset in between can leave some partitions at the offsets of each.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from hashlib import blake2b

from corgi.base import levels
from corgi.base.errors import CorgiError, write_error
from corgi.base.ids import GroupId
from corgi.broker.consumers.records import StoredReset
from corgi.broker.consumers.reset_writes import append, rounds_of, targets_of, write_round
from corgi.broker.consumers.terms import Term
from corgi.broker.service.host import ServiceHost
from corgi.core.state.cursors import CursorKey
from corgi.core.state.data_records import request_entry
from corgi.core.state.dedup import ID_BYTES, TOKEN_BYTES, DedupEntry
from corgi.core.state.settlement_records import SettledKey

RESETS_MAX = 256  # remembered after their end, so that a repeated one does not interrupt the members


class LegacyResets:
    """Writes resets without a record."""

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._completed: deque[tuple[str, str]] = deque(maxlen=RESETS_MAX)  # consumer group and token

    def has_completed(self, name: str, token: str) -> bool:
        return (name, token) in self._completed

    async def write(self, term: Term, reset: StoredReset) -> None:
        """Write a reset up to its first failed round. The error is a refusal only if no offset has changed."""
        append_once = partial(self._append_once, reset.token)
        for rounds_before, targets in enumerate(rounds_of(targets_of(reset))):
            if failures := list((await write_round(self._host, term, targets, append_once)).values()):
                has_written = rounds_before > 0 or len(failures) < len(targets)
                raise write_error(failures[0], in_doubt=has_written or any(one.in_doubt for one in failures))
        self._completed.append((reset.group, reset.token))

    async def _append_once(self, token: str, number: GroupId, key: CursorKey | SettledKey, batch: bytes) -> None:
        level = self._host.groups[number].level
        id_ = blake2b(repr(("reset", token, *key)).encode(), digest_size=ID_BYTES).digest()
        has_id = token and level >= levels.RESERVED_DEDUP_IDS
        records = [request_entry(DedupEntry(id_, bytes(TOKEN_BYTES), 0), level)] if has_id else []
        try:
            await append(self._host, number, batch, records)
        except CorgiError as error:
            if error.code != "too-many-dedup-ids":
                raise
            await append(self._host, number, batch, [])
