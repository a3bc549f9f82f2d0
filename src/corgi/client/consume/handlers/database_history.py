"""The offsets of a database, after a restore, a recovery or a promotion has replaced the cluster's history (ADR 32).

1. The database's offset is 100, and the new history keeps only the messages up to 90.
2. New messages take the offsets 90 to 120, so the end of the partition shows nothing.

The committed offset is in the same log as the messages, so all messages below it have survived. An offset above it is
refused, until an operator sets it. A recovery keeps the cluster's ID, and so the database's row. A restored cluster and
a promoted standby have another ID, and inherit the offset from the row of the cluster that they continue.
"""

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

from corgi.base.errors import CorgiError
from corgi.base.mirroring import handover, mirrors
from corgi.client.consume.partitions.units import AssignedUnit
from corgi.client.consume.store import NOT_BEGUN, EarlierOffset, HistoryStore, LocalUnit, Store
from corgi.client.topics.api import Topics
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.group_messages import Cursors, CursorsReply


@runtime_checkable
class _MarkingStore(Protocol):
    """A store that marks an offset whose batch was only partly committed. Such an offset is never inherited."""

    async def check_unmarked(self, unit: LocalUnit) -> None:
        """Raise CorgiError if the partition's offset has the mark."""


class DatabaseHistory:
    """The checks for one partition. They accept everything if the store or the cluster does not record histories."""

    def __init__(self, shell: Shell, store: Store, unit: AssignedUnit, identity: LocalUnit) -> None:
        self._shell = shell
        self._unit = unit
        self._identity = identity
        self._current = shell.core.routing.history
        self._store = store if self._current and isinstance(store, HistoryStore) else None

    async def check(self, offset: int) -> None:
        """Record the cluster's history in the store, or raise "cluster-replaced" if the offset may skip messages."""
        if self._store is None:
            return
        stored = await self._store.offset_history(self._identity)
        if stored == self._current:
            return
        if stored and offset > (committed := _committed(await self._cursors())):
            raise self._outdated(offset, committed)
        await self._store.set_offset_history(self._identity, self._current)

    async def inherited_offset(self) -> int:
        """Return the offset in the cluster that this one continues, or NOT_BEGUN.

        Raises "cluster-replaced", and the store's error for a marked offset.
        """
        if self._store is None or not (earlier := await self._store.earlier_offsets(self._identity)):
            return NOT_BEGUN
        cursors = await self._cursors()
        rows, is_same_topic = await self._of_this_topic(earlier, is_restored=cursors.restored)
        if not rows:
            return NOT_BEGUN
        await self._check_unmarked(rows)
        committed = _committed(cursors)
        offsets = {row[0] for row in rows}
        latest = max(offsets)
        is_trusted = is_same_topic and not any(row[1] for row in rows)
        if latest == committed or (len(offsets) == 1 and (latest < committed or is_trusted)):
            return latest
        raise self._outdated(latest, committed) if latest > committed else self._ambiguous(sorted(offsets))

    async def forget_earlier_owner(self) -> bool:
        """Drop the stored owner epoch unless it is from this history, whose epochs can be lower. Return whether so."""
        if self._store is None or await self._store.offset_history(self._identity) == self._current:
            return False
        await self._store.forget_owner(self._identity)
        return True

    async def _check_unmarked(self, rows: Sequence[EarlierOffset]) -> None:
        store: object = self._store
        if isinstance(store, _MarkingStore):
            for unit in [row[2] for row in rows if len(row) == 3]:
                await store.check_unmarked(unit)

    async def _cursors(self) -> CursorsReply:
        return await ask_for(self._shell, Cursors(self._identity.group, (self._unit.key,)), CursorsReply)

    async def _of_this_topic(
        self, earlier: Sequence[EarlierOffset], *, is_restored: bool
    ) -> tuple[Sequence[EarlierOffset], bool]:
        """Return the rows that this topic may continue, and whether they are known to be its own.

        A restore keeps a topic's ID. A standby knows only its source, which may have been a standby without consumers.
        The rows of any other cluster may then be those of that source's source, or unrelated.
        """
        config = (await Topics(self._shell).describe(self._unit.topic)).config
        is_promoted = config.get(mirrors.STATE) == mirrors.PROMOTED
        if not (is_restored or is_promoted):
            return (), False
        source, source_id, _ = handover.source_of(config) if is_promoted else ("", "", "")

        def is_same_topic(unit: LocalUnit) -> bool:
            is_source = (unit.cluster, str(unit.topic_id)) == (source, source_id)
            return is_source or (is_restored and unit.topic_id == self._identity.topic_id)

        if rows := [row for row in earlier if len(row) == 2 or is_same_topic(row[2])]:
            return rows, True
        is_source_unused = is_promoted and all(row[2].cluster != source for row in earlier if len(row) == 3)
        return earlier if is_source_unused else (), False

    def _ambiguous(self, offsets: Sequence[int]) -> CorgiError:
        unit = self._identity
        return CorgiError(
            "cluster-replaced",
            f"the database has the offsets {offsets} of {unit.topic}/{unit.partition} from several earlier clusters",
            hint=f"call database.set_offset({unit.group!r}, {unit.topic!r}, {unit.partition}, OFFSET) with the offset "
            f"of the most recent one; database.checkpoints({unit.group!r}) lists them",
        )

    def _outdated(self, offset: int, committed: int) -> CorgiError:
        unit = self._identity
        return CorgiError(
            "cluster-replaced",
            f"the database has offset {offset} of {unit.topic}/{unit.partition} from before the cluster was promoted, "
            f"restored or recovered, and the offsets from {committed} on may now belong to other messages",
            hint=f"call database.set_offset({unit.group!r}, {unit.topic!r}, {unit.partition}, OFFSET) with the "
            f"partition's end right after that event, or with {offset} if that is lower; {committed} skips nothing, "
            "but can repeat messages",
        )


def _committed(reply: CursorsReply) -> int:
    return max(0, reply.cursors[0].offset)
