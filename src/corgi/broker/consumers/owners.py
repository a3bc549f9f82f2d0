"""Who holds the units of consumer groups, as their coordinator knows in one term.

The leaders of all Paxos groups tell it when the term begins, the outcomes of the coordinator's own claims from then on,
and the leaders again where one was refused. Somebody else may still claim: an earlier coordinator, whose command was on
its way for long. So the leaders are asked again from time to time, one after the other.

Invariant: an answer does not replace what was learned after its question was asked.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

from corgi.base.command import CommandKind
from corgi.base.errors import CONSUMER_FENCED, TIMEOUT
from corgi.base.ids import GroupId, TopicId
from corgi.broker.consumers.assignment import Unit
from corgi.broker.consumers.questions import CURSORS, HELD, CursorsOf, Held, NamesOf, Partition, PartitionCursors
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.questions import Questions, Told
from corgi.broker.service.steps import in_steps
from corgi.state.commands import Owner, encode_owner
from corgi.state.cursors import NEW, Cursor
from corgi.state.outcomes import Outcome
from corgi.state.topics import Topics

TOLD_S = 5.0  # in which a leader has to answer
ROUND_S = 1.0  # until every leader was asked again …
CURSOR_S = 0.000_2  # … and so much longer for each cursor that they tell of: 2 % of a core


class Owners:
    """Cursors without their checkpoints: owner epoch and member of each unit."""

    __slots__ = ("_by_group", "_changed", "_changes", "_host", "_next", "_next_at", "_question", "_questions")

    def __init__(self, host: ServiceHost, questions: Questions, home: GroupId) -> None:
        """Of the consumer groups that are kept in ``home``."""
        self._host = host
        self._questions = questions
        self._question = NamesOf(host.options.groups, (home,))
        self._by_group: dict[str, dict[Unit, Cursor]] = {}
        self._changes = 0  # learned here
        self._changed: dict[tuple[str, Unit], int] = {}  # the last of those of a unit
        self._next = 0  # the Paxos group to ask again
        self._next_at = 0.0

    # -- what is known ------------------------------------------------------------------------------------------------

    def of(self, name: str) -> dict[Unit, Cursor]:
        """The units in which a consumer group has a cursor."""
        topics = self._topics.by_id
        return {unit: cursor for unit, cursor in self._by_group.get(name, {}).items() if unit[0] in topics}

    def reader(self, name: str) -> Callable[[Unit], Cursor]:
        """Tells who holds a unit, for as long as the term lasts; for whoever asks often."""
        known, topics = self._by_group.setdefault(name, {}), self._topics

        def cursor_of(unit: Unit) -> Cursor:
            return known.get(unit, NEW) if unit[0] in topics.by_id else NEW

        return cursor_of

    def get(self, name: str, unit: Unit) -> Cursor:
        return self._by_group.get(name, {}).get(unit, NEW)

    # -- what is learned ----------------------------------------------------------------------------------------------

    def load(self, told: Told[Held]) -> Iterator[None]:
        """What the leaders tell when the term begins, in steps."""

        def take(held: Held) -> int:
            known = self._by_group.setdefault(held.group, {})
            for topic, partition, slice_, epoch, member in held.units:
                known[topic, partition, slice_] = Cursor(epoch, member)
            return len(held.units)

        return in_steps(told.all(), take)

    def ended(self, name: str, units: Collection[Unit] | None = None) -> None:
        """These cursors of a group are gone, or (None) all."""
        for unit in list(self._by_group.get(name, ())) if units is None else units:
            self._learn(name, unit, None)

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

    # -- claims and questions -----------------------------------------------------------------------------------------

    def claim(self, number: GroupId, wanted: Owner, timeout_s: float, then: Callable[[int], None]) -> None:
        """Give a unit to a member. ``then`` hears an error number or 0; behind "consumer-fenced" it is known here who
        was faster."""
        name, unit = wanted.group, (TopicId(wanted.topic), wanted.partition, wanted.slice)

        def decided(outcome: Outcome) -> None:
            if outcome.error == CONSUMER_FENCED:
                self.look(name, (unit,), lambda known: then(CONSUMER_FENCED if known else TIMEOUT))
                return
            if not outcome.error and wanted.owner_epoch >= self.get(name, unit).owner_epoch:
                self._learn(name, unit, Cursor(wanted.owner_epoch, wanted.member))
            then(outcome.error)

        self._host.submit(number, CommandKind.OWNER, encode_owner(wanted), decided, timeout_s=timeout_s)

    def look(self, name: str, units: Collection[Unit], then: Callable[[bool], None]) -> None:
        """Find out who holds these; ``then`` hears whether all are known."""
        topics, begun = self._topics, self._changes
        asked: dict[GroupId, dict[Partition, None]] = {}
        for topic, partition, _ in units:
            if topic in topics.by_id:
                asked.setdefault(topics.group_of(topic, partition), {})[topic, partition] = None

        def told(found: Told[PartitionCursors]) -> None:
            partitions = {(one.topic, one.partition): one.cursors for one in found.all()}
            for unit in units:
                cursors = partitions.get(unit[:2])
                if cursors is not None and self._changed.get((name, unit), 0) <= begun:
                    cursor = cursors.get(unit[2])
                    self._put(name, unit, None if cursor is None else Cursor(cursor.owner_epoch, cursor.member))
            then(not found.errors)

        questions = {number: CursorsOf(name, tuple(some)) for number, some in asked.items()}
        self._questions.ask(None, CURSORS, questions, TOLD_S, told)

    def go_round(self, now: float) -> None:
        """Ask the leaders whose turn it is whether units are held as it is known here."""
        if now < self._next_at:
            return
        everywhere = self._questions.everywhere()
        apart_s = ROUND_S / len(everywhere)
        late = min(int((now - self._next_at) / apart_s), len(everywhere) - 1)
        self._next_at = now + apart_s
        for _ in range(1 + late):
            self._next = (self._next + 1) % len(everywhere)
            self._compare(everywhere[self._next])

    def _compare(self, number: GroupId) -> None:
        begun = self._changes

        def told(found: Told[Held]) -> None:
            rows = list(found.all())
            self._next_at += sum(len(held.units) for held in rows) * CURSOR_S
            self._host.steps.run(in_steps(rows, compare))

        def compare(held: Held) -> int:
            for topic, partition, slice_, epoch, member in held.units:
                unit = topic, partition, slice_
                later = epoch > self.get(held.group, unit).owner_epoch
                if later and self._changed.get((held.group, unit), 0) <= begun:
                    self._put(held.group, unit, Cursor(epoch, member))
            return len(held.units)

        self._questions.ask(None, HELD, {number: self._question}, TOLD_S, told, current=False)

    @property
    def _topics(self) -> Topics:
        return self._host.meta.topics
