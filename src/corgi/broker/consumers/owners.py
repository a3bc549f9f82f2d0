"""A coordinator's view of which member owns each unit, during one term.

It is loaded from the leaders of all Paxos groups when the term begins. It is then updated from the outcomes of the
coordinator's own transfers, and from the leader whenever a transfer is refused. Nothing else changes an owner, because
the term is recorded in each Paxos group before it is read (``term_fence``).

Invariant: an answer never overwrites anything learned after its query was sent.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator

from msgspec.structs import replace

from corgi.base.cluster.command import CommandKind
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, TopicId
from corgi.broker.consumers.assignment import Unit
from corgi.broker.consumers.queries import CURSORS, SETTLED, CursorsOf, Held, Partition
from corgi.broker.consumers.term_fence import TermFence
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import QueryResults
from corgi.broker.service.steps import in_steps
from corgi.broker.service.waits import write
from corgi.core.state.commands import Owner, encode_owner
from corgi.core.state.consumers.cursors import NEW, Cursor
from corgi.core.state.consumers.group_uses import is_used
from corgi.core.state.metadata.topics import Topics

SUBMIT_TIMEOUT_S = 5.0
QUERY_S = 5.0  # timeout for a leader's answer


class Owners:
    """The owner epoch and owner of each unit: cursors without their checkpoints."""

    __slots__ = ("_by_group", "_changed", "_changes", "_fence", "_host", "_in_flight", "_pruned", "_timed_out")

    def __init__(self, host: ServiceHost, fence: TermFence) -> None:
        self._host = host
        self._fence = fence
        self._by_group: dict[str, dict[Unit, Cursor]] = {}
        self._changes = 0  # counts this coordinator's own updates
        self._changed: dict[tuple[str, Unit], int] = {}  # the value of that counter at each unit's last update
        self._pruned = 0  # its value when those were last forgotten
        self._in_flight: Counter[str] = Counter()  # each group's transfers that have no outcome yet
        self._timed_out: dict[str, dict[Unit, int]] = {}  # the owner epochs of transfers that may still be applied

    # -- reading -------------------------------------------------------------------------------------------------------

    def of(self, name: str) -> dict[Unit, Cursor]:
        """Return the cursors of a consumer group."""
        topics = self._topics.by_id
        return {unit: cursor for unit, cursor in self._by_group.get(name, {}).items() if unit[0] in topics}

    def reader(self, name: str) -> Callable[[Unit], Cursor]:
        """Return a fast lookup of a unit's cursor, valid for the rest of the term."""
        known = self._by_group.setdefault(name, {})
        topics = self._topics

        def cursor_of(unit: Unit) -> Cursor:
            return known.get(unit, NEW) if unit[0] in topics.by_id else NEW

        return cursor_of

    def get(self, name: str, unit: Unit) -> Cursor:
        return self._by_group.get(name, {}).get(unit, NEW)

    def is_transferring(self, name: str) -> bool:
        """Return whether a transfer of this group is in flight."""
        return name in self._in_flight

    def highest_epochs(self, name: str) -> dict[Unit, int]:
        """Return the highest owner epoch that each of a group's cursors may have, also after a transfer timed out."""
        epochs = {unit: cursor.owner_epoch for unit, cursor in self.of(name).items()}
        for unit, epoch in self._timed_out.get(name, {}).items():
            if unit[0] in self._topics.by_id:
                epochs[unit] = max(epoch, epochs.get(unit, 0))
        return epochs

    # -- updating ------------------------------------------------------------------------------------------------------

    def load(self, results: QueryResults[Held]) -> Iterator[None]:
        """Load the leaders' answers at the start of the term, in steps."""

        def take(held: Held) -> int:
            known = self._by_group.setdefault(held.group, {})
            for topic, partition, slice_, epoch, member in held.units:
                known[topic, partition, slice_] = Cursor(epoch, member)
            return len(held.units)

        return in_steps(results.all(), take)

    def ended(self, name: str, units: Collection[Unit] | None = None) -> None:
        """Forget these cursors of a group, or all of them with None."""
        for unit in list(self._by_group.get(name, ())) if units is None else units:
            self._learn(name, unit, None)

    def prune(self, is_in_use: Callable[[str], bool]) -> Iterator[None]:
        """Forget deleted topics, and the groups without cursors that are not in use, in steps."""
        self._changed = {}
        self._pruned = self._changes
        topics = self._topics.by_id

        def prune_group(name: str) -> int:
            known = self._by_group[name]
            for unit in [unit for unit in known if unit[0] not in topics]:
                del known[unit]
            if not known and not is_in_use(name):
                del self._by_group[name]
            return len(known)

        yield from in_steps(list(self._by_group), prune_group)
        for name, units in list(self._timed_out.items()):
            for unit in [unit for unit in units if unit[0] not in topics]:
                self._forget_timeout(name, unit)

    def _forget_timeout(self, name: str, unit: Unit) -> None:
        del self._timed_out[name][unit]
        if not self._timed_out[name]:
            del self._timed_out[name]

    def _learn(self, name: str, unit: Unit, cursor: Cursor | None) -> None:
        self._changes += 1
        self._changed[name, unit] = self._changes
        self._put(name, unit, cursor)

    def _put(self, name: str, unit: Unit, cursor: Cursor | None) -> None:
        known = self._by_group.setdefault(name, {})
        if cursor is None:
            known.pop(unit, None)
        else:
            known[unit] = cursor

    # -- transfers and queries -----------------------------------------------------------------------------------------

    async def transfer(self, number: GroupId, wanted: Owner, timeout_s: float) -> None:
        """Transfer a unit to a member.

        Raises:
            CorgiError: After "consumer-fenced", the winner is known here. After "not-leader", a later term has begun.
        """
        name = wanted.group
        unit = (TopicId(wanted.topic), wanted.partition, wanted.slice)
        body = encode_owner(replace(wanted, term=self._fence.term))
        self._in_flight[name] += 1
        try:
            await write(self._host, number, CommandKind.OWNER, body, timeout_s=timeout_s, fence=Unfenced.GUARDED)
        except CorgiError as error:
            if error.code == "timeout":
                epochs = self._timed_out.setdefault(name, {})
                epochs[unit] = max(wanted.owner_epoch, epochs.get(unit, 0))
            if error.code == "consumer-fenced" and not await self.refresh(name, (unit,)):
                raise CorgiError("timeout") from None
            raise
        finally:
            self._in_flight[name] -= 1
            if not self._in_flight[name]:
                del self._in_flight[name]
        if name in self._timed_out and 0 < self._timed_out[name].get(unit, 0) <= wanted.owner_epoch:
            self._forget_timeout(name, unit)
        if wanted.owner_epoch >= self.get(name, unit).owner_epoch:
            self._learn(name, unit, Cursor(wanted.owner_epoch, wanted.member))

    async def refresh(self, name: str, units: Collection[Unit]) -> bool:
        """Query the owners of these units, and return whether all are now known."""
        begun = self._changes
        results = await self._fence.query(CURSORS, cursor_queries(self._topics, name, units), QUERY_S)
        partitions = {(row.topic, row.partition): row.cursors for row in results.all()}
        for unit in units:
            topic, partition, slice_ = unit
            cursors = partitions.get((topic, partition))
            if cursors is not None and self._changed.get((name, unit), self._pruned) <= begun:
                cursor = cursors.get(slice_)
                self._put(name, unit, None if cursor is None else Cursor(cursor.owner_epoch, cursor.member))
        return not results.errors

    async def with_ranges(self, name: str) -> Partition | None:
        """Return a partition in which a consumer group has finished messages above its offset. Raises CorgiError."""
        results = await self._fence.query(CURSORS, cursor_queries(self._topics, name, self.of(name)), QUERY_S)
        results.check()
        found = [(row.topic, row.partition) for row in results.all() if row.cursors.get(0, NEW).ranges]
        return next((one for one in found if one[0] in self._topics.by_id), None)

    async def with_workers(self, name: str, wanted: Iterable[str]) -> str | None:
        """Return one of these topics in which queue workers keep a consumer group's subscribers out.

        A Paxos group that does not answer is left out, because the state also refuses the transfer.
        """
        topics = {one.topic: one for one in map(self._topics.get, wanted) if one is not None and one.settings.queues}
        numbers = {one.group_of(partition) for one in topics.values() for partition in range(one.partitions)}
        asked = dict.fromkeys(sorted(numbers), name)
        if not asked:
            return None
        sets = [one for one in (await self._fence.query(SETTLED, asked, QUERY_S)).all() if one.topic in topics]
        started = {(one.topic, one.partition, 0): one for one in sets if not one.unstarted}
        for row in (await self._fence.query(CURSORS, cursor_queries(self._topics, name, started), QUERY_S)).all():
            if started[row.topic, row.partition, 0].workers or not any(map(is_used, row.cursors.values())):
                return topics[row.topic].name
        return None

    @property
    def _topics(self) -> Topics:
        return self._host.meta.topics


def cursor_queries(topics: Topics, name: str, units: Iterable[Unit]) -> dict[GroupId, CursorsOf]:
    """Return the queries for a consumer group's cursors in these units, leaving out deleted topics."""
    by_group: dict[GroupId, dict[Partition, None]] = {}
    for topic, partition, _ in units:
        if topic in topics.by_id:
            by_group.setdefault(topics.group_of(topic, partition), {})[topic, partition] = None
    return {number: CursorsOf(name, tuple(partitions)) for number, partitions in by_group.items()}
