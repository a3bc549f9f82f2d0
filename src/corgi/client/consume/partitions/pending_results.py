"""Exactly-once results that are not stored yet.

On a plain topic, a key's next message starts before the commit of the previous one. A handler's lookup therefore waits
for that key's pending results, so that it can compute its result from the last one.
"""

import asyncio
from collections.abc import Iterable, Sequence

from corgi.base.ids import TopicId
from corgi.client.consume.partitions.units import AssignedUnit, Finished


async def until_stored(units: Iterable[AssignedUnit], progressed: asyncio.Event, topic: TopicId, key: bytes) -> None:
    """Wait until the results that a key has now are stored or abandoned. ``progressed`` is set after either."""
    newest: dict[AssignedUnit, Finished] = {}
    for unit in units:
        for finished in _pending(unit):
            if any(result.topic == topic and result.fields[0] == key for result in finished.results):
                newest[unit] = finished
    for unit, finished in newest.items():
        while any(other is finished for other in _pending(unit)):
            progressed.clear()
            await progressed.wait()


def _pending(unit: AssignedUnit) -> Sequence[Finished]:
    """Return the messages whose results are not stored, in the order of their commits."""
    return unit.finished if unit.in_flight is None else [*unit.in_flight.finished, *unit.finished]
