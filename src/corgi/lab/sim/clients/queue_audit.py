"""The final audit of the queue topic: reads back its messages, dead letters, results and a sample of traces."""

import asyncio
from collections import Counter
from collections.abc import Iterator

from corgi.base.errors import CorgiError
from corgi.base.topics.part_names import dead_topic
from corgi.client.consume.replay import replay
from corgi.client.topics.api import Topics
from corgi.client.trace.traces import Traces
from corgi.lab.history.model import EXACTLY_ONCE, HANDLING_DONE
from corgi.lab.sim.checks.queues import MessageId, Traced
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.queue_context import RESULTS, TOPIC, QueueContext

TRACES_AT_ONCE = 8  # with a shrunken history index, each trace scans for seconds
TRACED = 5  # messages of each partition that every group handled, and as many that some group did not


async def audit(topic: QueueContext, machine: Machine) -> None:
    """Add everything that can be read back to the topic's history."""
    history = topic.history
    history.left = await _stored(topic, machine)
    for group in topic.all_groups:
        history.dead[group] = await _values(machine, dead_topic(TOPIC, group))
    results = await _values(machine, RESULTS)
    for group, semantics in history.semantics.items():
        if semantics == EXACTLY_ONCE:
            prefix = f"{group}<".encode()
            own = {value.removeprefix(prefix): count for value, count in results.items() if value.startswith(prefix)}
            history.made[group] = Counter(own)
    sampled = iter([(number, offset) for number in range(topic.partitions) for offset in _sample(topic, number)])
    await asyncio.gather(*[_trace(topic, machine, sampled) for _ in range(TRACES_AT_ONCE)])


async def _stored(topic: QueueContext, machine: Machine) -> dict[int, list[tuple[int, bytes]]]:
    """Read the offsets and values of each partition. Start again if retention or cleanup overtakes the read."""
    while True:
        found: dict[int, list[tuple[int, bytes]]] = {partition: [] for partition in range(topic.partitions)}
        try:
            async for message in replay(machine.shell, Topics(machine.shell), TOPIC, "earliest", "latest", None, True):
                found[message.partition].append((message.offset, message.value or b""))
        except CorgiError as error:
            if error.code != "offset-out-of-range" or not any(topic.record(partition).start for partition in found):
                raise
        else:
            return found


async def _trace(topic: QueueContext, machine: Machine, positions: Iterator[tuple[int, int]]) -> None:
    for position in positions:
        try:
            [trace] = await Traces(machine.shell).find(TOPIC, at=position, include_deleted=True)
        except CorgiError as error:
            if error.code != "timeout" or not topic.context.connections.cluster.coverage["runs_with_shrunk_limits"]:
                raise
            topic.count("traces_timed_out")
            topic.context.tally.excuse("trace-incomplete", "timeout with shrunken limits")
            return
        topic.history.traces[position] = [Traced(event.kind, event.group, event.text) for event in trace.events]
        topic.count("messages_traced")


def _sample(topic: QueueContext, partition: int) -> list[int]:
    """Choose the offsets to trace. Messages that a group never finished have the more interesting traces."""
    chance = topic.world.stream(f"traced/{partition}")
    finished = {one.place for one in topic.history.handled if one.outcome == HANDLING_DONE}
    usual: list[int] = []
    unusual: list[int] = []
    for offset in topic.record(partition).messages:
        handled = all(MessageId(group, partition, offset) in finished for group in topic.groups)
        (usual if handled else unusual).append(offset)
    return [offset for offsets in (usual, unusual) for offset in chance.sample(offsets, min(TRACED, len(offsets)))]


async def _values(machine: Machine, name: str) -> Counter[bytes]:
    """Count the values in a topic, which need not exist."""
    found: Counter[bytes] = Counter()
    try:
        async for message in replay(machine.shell, Topics(machine.shell), name, "earliest", "latest", None, True):
            found[message.value or b""] += 1
    except CorgiError as error:
        if error.code != "unknown-topic":
            raise
    return found
