"""Assignors: they distribute units (partitions, or slices of them) among the members of a consumer group.

They are pure and deterministic, so every node computes the same assignment from the same input. The uniform assignor
balances the load while moving as few units as possible. It keeps the least loaded member in a heap, takes a microsecond
or two per unit and per member, and runs in steps of bounded length.
"""

import heapq
from collections.abc import Collection, Generator, Iterable, Mapping, Sequence
from itertools import groupby, islice
from operator import itemgetter

from corgi.base.ids import TopicId

Unit = tuple[TopicId, int, int]  # topic, partition, slice
Subscriptions = Mapping[str, Collection[TopicId]]  # member -> its topics
UNIFORM, RANGE = "uniform", "range"  # the assignors, by Kafka's names
ASSIGNORS = (UNIFORM, RANGE)
STEP = 250  # units or members processed in one step


class _MemberHeap:
    """A heap of members with the same subscriptions, least loaded first. Entries may be stale, and are fixed on use."""

    __slots__ = ("_heap", "_load")

    def __init__(self, members: Iterable[str], load: Mapping[str, int]) -> None:
        self._load = load
        self._heap = [(load[member], member) for member in members]
        heapq.heapify(self._heap)

    def least(self) -> str:
        heap, load = self._heap, self._load
        while True:
            count, member = heap[0]
            if load[member] == count:
                return member
            heapq.heapreplace(heap, (load[member], member))

    def less(self, member: str) -> None:
        """Record that the member's load has decreased."""
        heapq.heappush(self._heap, (self._load[member], member))


def assign(subscriptions: Subscriptions, units: Iterable[Unit], owners: Mapping[Unit, str]) -> dict[Unit, str]:
    """Return the target member of each unit, leaving out units that have no subscriber.

    An owner keeps its unit unless another subscriber of the topic has at least two units fewer. So members with equal
    subscriptions differ by at most one unit, and a member that joins n others takes about 1 / (n + 1) of each one's
    units.
    """
    steps = assigning(subscriptions, units, owners)
    while True:
        try:
            next(steps)
        except StopIteration as end:
            found: dict[Unit, str] = end.value
            return found


def assigning(
    subscriptions: Subscriptions, units: Iterable[Unit], owners: Mapping[Unit, str]
) -> Generator[None, None, dict[Unit, str]]:
    """Run ``assign`` in steps. The arguments must not change until it has finished."""
    subscribers = yield from _subscribers(subscriptions)
    held: dict[str, dict[TopicId, list[Unit]]] = {member: {} for member in subscriptions}
    load = dict.fromkeys(sorted(subscriptions), 0)
    free: list[Unit] = []
    for work, unit in enumerate(sorted(units), start=1):
        if not work % STEP:
            yield
        topic = unit[0]
        if topic not in subscribers:
            continue
        owner = owners.get(unit)
        if owner is None or owner not in subscriptions or topic not in subscriptions[owner]:
            free.append(unit)
            continue
        held[owner].setdefault(topic, []).append(unit)
        load[owner] += 1
    alike: dict[tuple[str, ...], _MemberHeap] = {}
    takers: dict[TopicId, _MemberHeap] = {}
    work = 0
    for topic, members in subscribers.items():
        work += 1 + len(members) // 50
        if work >= STEP:
            work = 0
            yield
        names = tuple(members)
        if names not in alike:
            alike[names] = _MemberHeap(names, load)
        takers[topic] = alike[names]
    for work, unit in enumerate(free, start=1):
        if not work % STEP:
            yield
        taker = takers[unit[0]].least()
        held[taker].setdefault(unit[0], []).append(unit)
        load[taker] += 1
    while (yield from _even_out(takers, held, load)):
        pass
    return {unit: member for member, topics in held.items() for some in topics.values() for unit in some}


def assigning_with_retries(
    subscriptions: Subscriptions, units: Sequence[Unit], owners: Mapping[Unit, str], sources: Mapping[TopicId, TopicId]
) -> Generator[None, None, dict[Unit, str]]:
    """Like ``assigning``, but a unit of a retry topic goes to the member that gets the same unit of its source.

    ``sources`` maps the retry topics to their source topics. That member can keep a retried message apart from the
    newer ones of its key. If it does not read the retry topic, another member gets the unit.
    """
    target = yield from assigning(subscriptions, [unit for unit in units if unit[0] not in sources], owners)
    others = []
    for work, unit in enumerate([unit for unit in units if unit[0] in sources], start=1):
        if not work % STEP:
            yield
        member = target.get((sources[unit[0]], *unit[1:]))
        if member is not None and unit[0] in subscriptions[member]:
            target[unit] = member
        else:
            others.append(unit)
    return target | (yield from assigning(subscriptions, others, owners)) if others else target


def assigning_ranges(
    subscriptions: Subscriptions, units: Iterable[Unit], instances: Mapping[str, str]
) -> Generator[None, None, dict[Unit, str]]:
    """Give each subscriber of a topic one contiguous range of its units, in steps (Kafka's range assignor).

    The first members get one unit more if the units do not divide evenly. Members with the same subscriptions get the
    same partition numbers of all topics with equally many partitions, which joins rely on. Static members are ordered
    by their id in ``instances``, so that they keep their ranges across restarts.
    """
    subscribers = yield from _subscribers(subscriptions)
    target: dict[Unit, str] = {}
    work = 0
    for topic, of_topic in groupby(sorted(units), itemgetter(0)):
        members = sorted(subscribers.get(topic, ()), key=lambda member: (instances.get(member) or member, member))
        remaining = list(of_topic)
        quota, extra = divmod(len(remaining), len(members) or 1)
        unassigned = iter(remaining)
        for rank, member in enumerate(members):
            target.update(dict.fromkeys(islice(unassigned, quota + (rank < extra)), member))
        work += len(remaining) + len(members)
        if work >= STEP:
            work = 0
            yield
    return target


def _subscribers(subscriptions: Subscriptions) -> Generator[None, None, dict[TopicId, list[str]]]:
    """Return the subscribers of each topic."""
    subscribers: dict[TopicId, list[str]] = {}
    work = 0
    for member in sorted(subscriptions):
        for topic in subscriptions[member]:
            subscribers.setdefault(topic, []).append(member)
            work += 1
            if not work % STEP:
                yield
    return subscribers


def _even_out(
    takers: Mapping[TopicId, _MemberHeap], held: dict[str, dict[TopicId, list[Unit]]], load: dict[str, int]
) -> Generator[None, None, bool]:
    """Move units one at a time away from the most loaded member. Return whether any moved."""
    givers = [(-count, member) for member, count in load.items()]
    heapq.heapify(givers)
    moved = False
    work = 0
    while givers:
        work += 1
        if not work % STEP:
            yield
        count, giver = heapq.heappop(givers)
        if -count != load[giver]:
            heapq.heappush(givers, (-load[giver], giver))
            continue
        for topic, units in held[giver].items():
            if not units:
                continue
            taker = takers[topic].least()
            if load[taker] + 1 >= load[giver]:
                continue
            held[taker].setdefault(topic, []).append(units.pop())
            load[taker] += 1
            load[giver] -= 1
            for mine in held[giver]:
                takers[mine].less(giver)
            heapq.heappush(givers, (-load[giver], giver))
            moved = True
            break
    return moved
