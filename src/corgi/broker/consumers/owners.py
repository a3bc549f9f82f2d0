"""A coordinator's view of which member owns each unit, during one term.

It is loaded from the leaders of all Paxos groups when the term begins. It is then updated from the outcomes of the
coordinator's own claims, and from the leader whenever a claim is refused. A delayed claim of an earlier coordinator may
still be applied, so the leaders are also polled in rotation.

Invariant: an answer never overwrites anything learned after its query was sent.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

from corgi.base.command import CommandKind
from corgi.base.errors import CONSUMER_FENCED, TIMEOUT
from corgi.base.ids import GroupId, TopicId
from corgi.broker.consumers.assignment import Unit
from corgi.broker.consumers.queries import CURSORS, HELD, CursorsOf, Held, NamesOf, Partition, PartitionCursors
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries, QueryResults
from corgi.broker.service.steps import in_steps
from corgi.state.commands import Owner, encode_owner
from corgi.state.cursors import NEW, Cursor
from corgi.state.outcomes import Outcome
from corgi.state.topics import Topics

SUBMIT_TIMEOUT_S = 5.0
QUERY_S = 5.0  # timeout for a leader's answer
ROUND_S = 1.0  # time to poll every leader once ...
CURSOR_S = 0.000_2  # ... plus this much per cursor reported, which keeps polling to 2 % of a core


class Owners:
    """The owner epoch and owner of each unit: cursors without their checkpoints."""

    __slots__ = ("_by_group", "_changed", "_changes", "_host", "_next", "_next_at", "_pruned", "_queries", "_question")

    def __init__(self, host: ServiceHost, queries: Queries, home: GroupId) -> None:
        """Track the consumer groups that are stored in ``home``."""
        self._host = host
        self._queries = queries
        self._question = NamesOf(host.options.groups, (home,))
        self._by_group: dict[str, dict[Unit, Cursor]] = {}
        self._changes = 0  # counts this coordinator's own updates
        self._changed: dict[tuple[str, Unit], int] = {}  # the value of that counter at each unit's last update
        self._pruned = 0  # its value when those were last forgotten
        self._next = 0  # the Paxos group to poll next
        self._next_at = 0.0

    # -- reading -------------------------------------------------------------------------------------------------------

    def of(self, name: str) -> dict[Unit, Cursor]:
        """Return the cursors of a consumer group."""
        topics = self._topics.by_id
        return {unit: cursor for unit, cursor in self._by_group.get(name, {}).items() if unit[0] in topics}

    def reader(self, name: str) -> Callable[[Unit], Cursor]:
        """Return a fast lookup of a unit's cursor, valid for the rest of the term."""
        known, topics = self._by_group.setdefault(name, {}), self._topics

        def cursor_of(unit: Unit) -> Cursor:
            return known.get(unit, NEW) if unit[0] in topics.by_id else NEW

        return cursor_of

    def get(self, name: str, unit: Unit) -> Cursor:
        return self._by_group.get(name, {}).get(unit, NEW)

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

    def prune(self, in_use: Collection[str]) -> None:
        """Forget deleted topics, and the groups without cursors that are not ``in_use``."""
        self._changed, self._pruned = {}, self._changes
        topics = self._topics.by_id
        for name, known in list(self._by_group.items()):
            for unit in [unit for unit in known if unit[0] not in topics]:
                del known[unit]
            if not known and name not in in_use:
                del self._by_group[name]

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

    # -- claims and queries --------------------------------------------------------------------------------------------

    def claim(self, number: GroupId, wanted: Owner, timeout_s: float, then: Callable[[int], None]) -> None:
        """Claim a unit for a member, and pass ``then`` an error number or 0.

        After "consumer-fenced", the winner is known here.
        """
        name, unit = wanted.group, (TopicId(wanted.topic), wanted.partition, wanted.slice)

        def decided(outcome: Outcome) -> None:
            if outcome.error == CONSUMER_FENCED:
                self.refresh(name, (unit,), lambda known: then(CONSUMER_FENCED if known else TIMEOUT))
                return
            if not outcome.error and wanted.owner_epoch >= self.get(name, unit).owner_epoch:
                self._learn(name, unit, Cursor(wanted.owner_epoch, wanted.member))
            then(outcome.error)

        self._host.submit(
            number, CommandKind.OWNER, encode_owner(wanted), decided, timeout_s=timeout_s, fence=Unfenced.GUARDED
        )

    def refresh(self, name: str, units: Collection[Unit], then: Callable[[bool], None]) -> None:
        """Query the owners of these units, and pass ``then`` whether all are now known."""
        topics, begun = self._topics, self._changes
        asked: dict[GroupId, dict[Partition, None]] = {}
        for topic, partition, _ in units:
            if topic in topics.by_id:
                asked.setdefault(topics.group_of(topic, partition), {})[topic, partition] = None

        def on_result(found: QueryResults[PartitionCursors]) -> None:
            partitions = {(one.topic, one.partition): one.cursors for one in found.all()}
            for unit in units:
                cursors = partitions.get(unit[:2])
                if cursors is not None and self._changed.get((name, unit), self._pruned) <= begun:
                    cursor = cursors.get(unit[2])
                    self._put(name, unit, None if cursor is None else Cursor(cursor.owner_epoch, cursor.member))
            then(not found.errors)

        queries = {number: CursorsOf(name, tuple(some)) for number, some in asked.items()}
        self._queries.ask(None, CURSORS, queries, QUERY_S, on_result)

    def poll_leaders(self, now: float) -> None:
        """Poll the leaders that are due, to compare their owners with this view."""
        if now < self._next_at:
            return
        everywhere = self._queries.everywhere()
        apart_s = ROUND_S / len(everywhere)
        late = min(int((now - self._next_at) / apart_s), len(everywhere) - 1)
        self._next_at = now + apart_s
        for _ in range(1 + late):
            self._next = (self._next + 1) % len(everywhere)
            self._compare(everywhere[self._next])

    def _compare(self, number: GroupId) -> None:
        begun = self._changes

        def on_result(found: QueryResults[Held]) -> None:
            rows = list(found.all())
            self._next_at += sum(len(held.units) for held in rows) * CURSOR_S
            self._host.steps.run(in_steps(rows, compare))

        def compare(held: Held) -> int:
            for topic, partition, slice_, epoch, member in held.units:
                unit = topic, partition, slice_
                later = epoch > self.get(held.group, unit).owner_epoch
                if later and self._changed.get((held.group, unit), self._pruned) <= begun:
                    self._put(held.group, unit, Cursor(epoch, member))
            return len(held.units)

        self._queries.ask(None, HELD, {number: self._question}, QUERY_S, on_result, current=False)

    @property
    def _topics(self) -> Topics:
        return self._host.meta.topics
