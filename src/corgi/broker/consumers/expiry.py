"""Expiry of consumer groups that have neither members nor progress, usually because their topics were deleted.

Only the group's record is deleted, and only if it has not changed between two scans. No offset is ever lost that way.
"""

from __future__ import annotations

from corgi.broker.consumers.changes import GroupChanges
from corgi.broker.consumers.deletions import GroupDeletions
from corgi.broker.consumers.records import StoredClassic, StoredGroup, decode_record
from corgi.broker.consumers.terms import Terms
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service

SCAN_S = 3_600.0
CHECK_S = 0.1  # between two groups


class GroupExpiry(Service):
    """Runs with the heartbeats, for the groups that this node coordinates."""

    def __init__(self, host: ServiceHost, terms: Terms, changes: GroupChanges, deletions: GroupDeletions) -> None:
        self._host = host
        self._terms = terms
        self._changes = changes
        self._deletions = deletions
        self._scan_at = self._check_at = 0.0
        self._versions: dict[str, int] = {}  # of the records, at the last scan
        self._unchanged: list[tuple[str, int, bytes]] = []

    def advance(self, now: float) -> None:
        for group in self._host.groups:
            if group.machine.consumer_groups.deletion_fences and group.replica.leading:
                self._deletions.resume_abandoned(group)
        if self._unchanged and now >= self._check_at:
            self._check_at = now + CHECK_S
            self._host.driver.spawn(self._check(*self._unchanged.pop()))
        elif now >= self._scan_at and not self._unchanged:
            self._scan_at = now + SCAN_S
            self._scan()

    def _scan(self) -> None:
        for term in self._terms.all():
            term.owners.prune(term.groups.keys() | term.classic.keys())
        led = [group.machine for group in self._host.groups if group.replica.leading]
        records = [
            one for machine in led if not machine.backups.paused for one in machine.consumer_groups.by_name.items()
        ]
        self._unchanged = [(name, *record) for name, record in records if self._versions.get(name) == record.version]
        self._versions = {name: record.version for name, record in records}

    async def _check(self, name: str, version: int, body: bytes) -> None:
        """Delete a group that is unused. After an error, the next scan tries again."""
        stored = decode_record(body)
        is_empty = isinstance(stored, StoredGroup | StoredClassic) and not stored.members
        if is_empty and await self._changes.delete_if_unused(name, version):
            self._host.count("groups_expired")
