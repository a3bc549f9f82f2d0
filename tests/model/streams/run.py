"""The clients of a program on a plain topic, and the comparison of what they see with the model."""

from functools import partial
from math import inf
from typing import NamedTuple

import corgi
from corgi.base.topics.partitioners import partition_of
from corgi.client.core.slices import KeyedSlices
from model.runs import Run
from model.states import Mismatch, Stall, expect
from model.steps import COMMON_STEPS, During, Outage
from model.streams.rules import GROUPS, OUTPUTS, TOPIC, StreamModel, result_key
from model.streams.steps import (
    STEPS,
    AddPartition,
    DeleteGroup,
    Finish,
    KillWorker,
    Publish,
    Reset,
    SetFilter,
    StartWorker,
    StopWorker,
    Trim,
)

SESSION_TIMEOUT_S = 10.0
HEARTBEAT_S = 3.0
# The manual gives these pairs no order: "latest" is resolved before it is used, and workers join and leave gradually.
UNORDERED = (
    {Publish, Reset}, {Publish, Trim}, {StartWorker, Trim}, {StartWorker, SetFilter}, {StartWorker, DeleteGroup},
    {StopWorker, DeleteGroup}, {AddPartition, Trim},
)  # fmt: skip


class Observation(NamedTuple):
    messages: list
    groups: dict  # the descriptions of those that exist
    outputs: list
    letters: dict
    filters: dict


class StreamRun(Run):
    model = StreamModel
    features = ("transactions", "quick_handlers", "two_groups", "colocated", "slices")
    step_kinds = (*COMMON_STEPS, *STEPS)

    async def set_up(self):
        self.members = {}  # by number
        self.coordinators = {}  # by consumer group
        self._coordinator_moved_at = -inf
        self.plans = {}  # by message
        self.verdicts = {}  # by consumer group and message
        features, partitions = self.program.features, self.program.partitions
        settings = {"local_retention_ms": 1_000} if "objects" in features else {}
        await self.mq.topics.create(TOPIC, partitions=partitions, **settings)
        colocate_with = TOPIC if "colocated" in features else ""
        await self.mq.topics.create(OUTPUTS, partitions=partitions, colocate_with=colocate_with)

    def can_race(self, first, second):
        kinds = {type(first), type(second)}
        if first == second or kinds in UNORDERED:
            return False
        if Reset in kinds and (Finish in kinds or "quick_handlers" in self.program.features):
            return False  # a reset fences the owner, so a verdict at that moment may be discarded
        return not all(step.publishes and step.how == "commit" for step in (first, second))

    def delay_after(self, step):
        """A member that has not left is removed after its session timeout.

        That applies to a dead one, the former ID of one that has joined again, and one that has stopped during a fault.
        """
        has_lost_sessions = isinstance(step, Outage) and self.site.stops_service(step.kind)
        may_not_have_left = isinstance(step, During) and isinstance(step.step, StopWorker)
        if has_lost_sessions or may_not_have_left or isinstance(step, KillWorker):
            return SESSION_TIMEOUT_S
        return super().delay_after(step)

    def recovers_at(self):
        """A new coordinator reaches a member only with that member's next heartbeat."""
        return max(self.disturbed_at, self._coordinator_moved_at) + HEARTBEAT_S + self.lag_s

    async def look(self, *, thorough):
        mq = self.mq
        seen = Observation([message async for message in mq.replay(TOPIC)], {}, await self._outputs(), {}, {})
        for group in await mq.groups.list():
            seen.groups[group.name] = await mq.groups.describe(group.name)
            self._note_coordinator(group)
        for name in GROUPS if thorough else ():
            seen.letters[name] = await self._values(f"{TOPIC}.dead.{name}")
            seen.filters[name] = await mq.groups.get_filter(name, TOPIC)
        return partial(_compare, seen)

    def _note_coordinator(self, group):
        """A new coordinator restarts the session timeout of a killed member, so the wait for its removal restarts."""
        has_moved = group.coordinator != self.coordinators.get(group.name, group.coordinator)
        self.coordinators[group.name] = group.coordinator
        if has_moved:
            self._coordinator_moved_at = self.site.now()
        has_dead_member = all(group.members > len(state.groups[group.name].orders) for state in self.states)
        if has_moved and has_dead_member:
            self.report(f"node {group.coordinator} coordinates {group.name}", lambda _: None)

    async def _outputs(self):
        """A result with a new key is in that key's partition, so that the key's tombstone follows it in the log."""
        results = [message async for message in self.mq.replay(OUTPUTS)]
        for one in [one for one in results if one.key == result_key(int(one.value), None)]:
            wanted = partition_of(one.key, self.program.partitions, "murmur2")
            expect("partition of a result with a new key", one.partition, wanted, int(one.value))
        return sorted([int(message.value) for message in results])

    async def _values(self, topic):
        try:
            return sorted([int(message.value) async for message in self.mq.replay(topic)])
        except corgi.CorgiError as error:
            if error.code != "unknown-topic":
                raise
            return []


def _compare(seen, state):
    for partition in range(state.partitions):
        stored = [int(message.value) for message in seen.messages if message.partition == partition]
        expect("messages", stored, state.numbers_in(partition), partition)
    expect("exactly-once results", seen.outputs, sorted(state.outputs))
    for name, letters in seen.letters.items():
        group = state.groups[name]
        expect("dead letters", letters, sorted(group.letters), name)
        expect("filter", seen.filters[name], {"type": [group.filter]} if group.filter else None, name)
    for name, group in state.groups.items():
        for number, progress in group.progress.items():
            if state.must_start(group, number):
                raise Stall("a message does not start", name, number)
            if progress.is_complete and progress.holder:
                raise Mismatch("a handler continues after a reset", name, number)
        expect("existence of a consumer group", name in seen.groups, group.exists, name)
        if group.exists:
            _compare_group(seen.groups[name], seen.messages, state, group)


def _compare_group(described, messages, state, group):
    expect("number of members", len(described.members), len(group.orders))
    expect("state of a consumer group", described.state, "stable" if group.orders else "empty")
    owned = {unit.partition for unit in described.units if unit.member}
    expect("owned partitions", owned, set(range(state.partitions)) if group.orders else set())
    slices = KeyedSlices(described.slices)
    for unit in described.units:
        own = [one for one in messages if (one.partition, slices[one.key]) == (unit.partition, unit.slice)]
        progress = {one.offset: group.progress[int(one.value)] for one in own}
        _compare_unit(unit, progress, is_whole=described.slices == 1, may_park=state.has("parked_keys"))


def _compare_unit(unit, progress, *, is_whole, may_park):
    """Check the committed offset and the lag of a partition or slice. ``progress`` has its messages by offset."""
    incomplete = [offset for offset in progress if not progress[offset].is_complete]
    uncommitted = [offset for offset in progress if offset >= unit.checkpoint]
    expect("first uncommitted message", uncommitted[:1], incomplete[:1], unit)
    # The lag may include commit markers, filtered messages and those of other slices.
    handled = [offset for offset in uncommitted if progress[offset].is_complete and not progress[offset].is_filtered]
    lag_max = unit.end - max(unit.checkpoint, unit.start)
    if not may_park:  # the lag includes what follows a parked key
        lag_max -= len(handled)
    if is_whole and not incomplete:
        lag_max = 0
    if not len(incomplete) <= unit.lag <= lag_max:
        raise Mismatch("wrong lag", f"{unit.lag} is not from {len(incomplete)} to {lag_max}", unit)
