"""Finding and deleting idle consumer groups (``idleness``): on request, and after the setting ``offset_expiry_ms``.

A consumer may return at any moment, so a list of idle groups only names candidates:

1. The coordinator checks that the group is still idle, and begins an ordinary deletion (``deletions``).
2. The deletion's fences keep out joins and commits, which clients retry.
3. The coordinator checks again, and then decides.

Invariant: a join or a commit that succeeds either keeps the whole group, or takes effect after its deletion.
"""

from contextlib import suppress
from functools import partial
from math import inf

from corgi.base.auth.access import Operation
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import GroupId
from corgi.base.ports import ClientSession
from corgi.base.topics.setting_values import UNLIMITED
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import logged_in, on_group
from corgi.broker.consumers import rules
from corgi.broker.consumers.deletions import Filters, GroupDeletions
from corgi.broker.consumers.idleness import Idleness, IdlenessOf, IdlenessReader
from corgi.broker.consumers.owners import SUBMIT_TIMEOUT_S
from corgi.broker.consumers.terms import Terms
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.service import Service
from corgi.broker.service.steps import in_steps
from corgi.broker.service.tasks import NoClient
from corgi.broker.service.waits import failure_of, stepwise
from corgi.core.state.metadata.cluster_settings import offset_expiry_ms
from corgi.wire import group_messages as g

SCAN_S_MAX = 3_600.0
SCANS_PER_EXPIRY = 10
SCAN_TIMEOUT_S = 60.0


class IdleGroups(Service):
    """Handles the requests about idle groups, and expires those that this node coordinates."""

    def __init__(
        self,
        host: ServiceHost,
        queries: Queries,
        reader: IdlenessReader,
        terms: Terms,
        deletions: GroupDeletions,
        filters: Filters,
    ) -> None:
        self._host = host
        self._queries = queries
        self._kind = reader.kind
        self._terms = terms
        self._deletions = deletions
        self._filters = filters
        self._scanned_at = -inf
        self._is_scanning = False

    @handles(g.ListIdleGroups, permission=logged_in, reply_filter=rules.visible_idle_groups)
    async def list_idle(self, client: ClientSession, message: g.ListIdleGroups) -> g.ListIdleGroupsReply:
        found = await self._idle_ms(client, IdlenessOf(), timeout_s(message.timeout_ms))
        idle = [g.IdleGroupInfo(name, idle_ms) for name, idle_ms in found.items() if idle_ms >= message.idle_ms]
        return g.ListIdleGroupsReply(OK, "", tuple(idle))

    @handles(g.DeleteIdleGroup, permission=on_group(Operation.DELETE), audit=rules.audit_delete)
    async def delete_idle(self, _client: ClientSession, message: g.DeleteIdleGroup) -> g.DeleteIdleGroupReply:
        await self._delete(message.group, message.idle_ms, timeout_s(message.timeout_ms))
        return g.DeleteIdleGroupReply(OK, "")

    def expire(self, now: float) -> None:
        """Start a scan if one is due. ``GroupExpiry`` calls this periodically."""
        if self._is_scanning or (expiry_ms := self._expiry_ms) == UNLIMITED:
            return
        if now >= self._scanned_at + min(expiry_ms / 1000 / SCANS_PER_EXPIRY, SCAN_S_MAX):
            self._scanned_at = now
            self._host.driver.spawn(self._scan())

    async def _scan(self) -> None:
        """Delete the expired groups, one at a time. After an error, the next scan tries again."""
        homes = tuple([GroupId(group.id) for group in self._host.groups if group.replica.leading])
        if not homes:
            return
        self._is_scanning = True
        try:
            found = await self._idle_ms(None, IdlenessOf(homes=homes), SCAN_TIMEOUT_S)
            expired: list[str] = []
            await stepwise(self._host, in_steps(found, partial(self._sort, found, self._expiry_ms, expired)))
            for name in expired:
                await self._host.steps.next_step()
                if (expiry_ms := self._expiry_ms) == UNLIMITED:
                    return
                if await failure_of(self._delete(name, expiry_ms, SUBMIT_TIMEOUT_S)) is None:
                    self._host.count("groups_expired")
        finally:
            self._is_scanning = False

    def _sort(self, found: dict[str, int], expiry_ms: int, expired: list[str], name: str) -> None:
        if found[name] >= expiry_ms:
            expired.append(name)
        elif not found[name]:
            with suppress(CorgiError):
                self._terms.of(name)  # only a term removes the members that died with an earlier coordinator

    async def _delete(self, name: str, idle_ms: int, patience_s: float) -> None:
        """Raises "group-not-empty" unless the group has been idle for so long, and the errors of a deletion."""

        async def check_idle() -> None:
            found = await self._idle_ms(None, IdlenessOf(name), patience_s)
            if self._filters.topics_of(name) or found.get(name, inf) < idle_ms:
                raise CorgiError("group-not-empty", f"the consumer group {name!r} is not idle")
            if name not in found:
                raise CorgiError("unknown-group", f"there is no consumer group {name!r}")

        await self._terms.attend(name, NoClient())
        await check_idle()
        await self._deletions.delete(name, patience_s, check_idle)

    async def _idle_ms(self, client: ClientSession | None, asked: IdlenessOf, patience_s: float) -> dict[str, int]:
        """Return how long each consumer group has been idle. Raises CorgiError unless every Paxos group answers."""
        results = await self._queries.query_all(client, self._kind, asked, patience_s)
        results.check()
        found: dict[str, int] = {}

        def add(row: Idleness) -> None:
            found[row.name] = min(row.idle_ms, found.get(row.name, row.idle_ms))

        await stepwise(self._host, in_steps(results.all(), add))
        return found

    @property
    def _expiry_ms(self) -> int:
        return offset_expiry_ms(self._host.meta.nodes.view.settings)
