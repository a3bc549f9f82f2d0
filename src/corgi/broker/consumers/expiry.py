"""Expiry of consumer groups that have neither members nor progress, usually because their topics were deleted.

Only the group's record is deleted, and only if it has not changed between two scans. No offset is ever lost that way.
``idle_groups`` has the expiry of offsets.

Only a term removes dead members, so a new leader also begins one for the stored members, even if no client asks.
"""

from contextlib import suppress
from typing import override

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId
from corgi.broker.consumers.changes import GroupChanges
from corgi.broker.consumers.deletions import GroupDeletions
from corgi.broker.consumers.idle_groups import SCAN_TIMEOUT_S, IdleGroups
from corgi.broker.consumers.queries import NAMES, Named, NamesOf
from corgi.broker.consumers.records import StoredClassic, StoredGroup, decode_record
from corgi.broker.consumers.resets import GroupResets
from corgi.broker.consumers.terms import Terms
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.service import Service
from corgi.broker.service.steps import in_steps
from corgi.broker.service.waits import failure_of, stepwise
from corgi.core.state.consumers import consumer_groups

SCAN_S = 3_600.0
CHECK_S = 5.0  # between checks for members without a coordinator, and whether a scan for expired offsets is due


class GroupExpiry(Service):
    """Runs with the heartbeats, for the groups that this node coordinates."""

    def __init__(
        self,
        host: ServiceHost,
        queries: Queries,
        terms: Terms,
        changes: GroupChanges,
        deletions: GroupDeletions,
        resets: GroupResets,
        idle: IdleGroups,
    ) -> None:
        self._host = host
        self._queries = queries
        self._terms = terms
        self._changes = changes
        self._deletions = deletions
        self._resets = resets
        self._idle = idle
        self._scan_at = self._check_at = 0.0
        self._is_scanning = False
        self._records: dict[str, consumer_groups.StoredGroup] = {}  # at the last scan
        self._searched: dict[GroupId, tuple[int, int]] = {}  # the ballot and the number of records at the last search

    @override
    def advance(self, now: float) -> None:
        for group in self._host.groups:
            if group.machine.consumer_groups.deletion_fences and group.replica.leading:
                self._deletions.resume_abandoned(group)
            if group.machine.consumer_groups.open_resets and group.replica.leading:
                self._resets.begin_term(group)
        if now >= self._check_at:
            self._check_at = now + CHECK_S
            self._idle.expire(now)
            self._search_for_members()
        if now >= self._scan_at and not self._is_scanning:
            self._scan_at = now + SCAN_S
            self._host.driver.spawn(self._scan())

    def _search_for_members(self) -> None:
        """Search the records of each Paxos group that this node leads without a term, once per ballot."""
        for group in self._host.groups:
            records = group.machine.consumer_groups.by_name
            state = (int(group.replica.ballot), len(records))
            if group.id in self._terms.current or not (records and group.replica.leading):
                self._searched.pop(group.id, None)
            elif self._searched.get(group.id) != state:
                self._searched[group.id] = state
                self._host.driver.spawn(self._coordinate_members(group))

    async def _coordinate_members(self, group: PaxosGroup) -> None:
        """Begin a term if a consumer group has stored members."""
        records = group.machine.consumer_groups.by_name.copy()

        def examine(name: str) -> None:
            stored = decode_record(records[name].body)
            if isinstance(stored, StoredGroup | StoredClassic) and stored.members and group.replica.leading:
                with suppress(CorgiError):
                    self._terms.of(name)

        await stepwise(self._host, in_steps(records, examine))

    async def _scan(self) -> None:
        """Delete the unused groups, one at a time. After an error, the next scan tries again."""
        self._is_scanning = True
        try:
            for term in self._terms.all():
                await stepwise(self._host, term.owners.prune(term.is_loaded))
            for name, version in (await self._without_progress(await self._still_empty())).items():
                await self._host.steps.next_step()
                await failure_of(self._delete(name, version))
        finally:
            self._is_scanning = False

    async def _still_empty(self) -> dict[str, int]:
        """Return the versions of the records that have no members, and have not changed since the last scan."""
        before, self._records = self._records, {}
        for group in self._host.groups:
            if group.replica.leading and not group.machine.backups.paused:
                self._records.update(group.machine.consumer_groups.by_name)
        empty: dict[str, int] = {}

        def examine(name: str) -> None:
            record = self._records[name]
            stored = decode_record(record.body) if before.get(name) == record else None
            if not isinstance(stored, StoredGroup | StoredClassic):
                return
            if not stored.members:
                empty[name] = record.version
                return
            with suppress(CorgiError):
                self._terms.of(name)  # only a term removes the members that died with an earlier coordinator

        await stepwise(self._host, in_steps(self._records, examine))
        return empty

    async def _without_progress(self, versions: dict[str, int]) -> dict[str, int]:
        """Leave out the groups that have cursors or settled sets, with one query for all of them."""
        if not versions:
            return {}
        homes = tuple([group.id for group in self._host.groups if group.replica.leading])
        names = await self._queries.query_all(None, NAMES, NamesOf(self._host.options.groups, homes), SCAN_TIMEOUT_S)
        names.check()
        unused = dict(versions)

        def examine(row: Named) -> None:
            if row.recorded is None:
                unused.pop(row.name, None)

        await stepwise(self._host, in_steps(names.all(), examine))
        return unused

    async def _delete(self, name: str, version: int) -> None:
        if await self._changes.delete_if_unused(name, version):
            self._host.count("groups_expired")
