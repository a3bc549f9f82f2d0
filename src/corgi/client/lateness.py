"""``mq.lateness``: a consumer group's lag in seconds, and an estimate of when it will catch up."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing
from datetime import UTC, datetime, timedelta
from time import time

import msgspec

from corgi.client.consume.replay import replay
from corgi.client.groups import GroupUnit
from corgi.client.shell import Shell
from corgi.client.topics import Topics, info_of
from corgi.client.trace.records import stored_records
from corgi.state.cursors import inspect_checkpoint

LOOK_BACK_S = 60.0
UNITS_MAX = 100  # only this many units, those with the highest lag, are examined


class Lateness(msgspec.Struct, frozen=True):
    """A consumer group's lag, measured in time.

    Attributes:
        behind_s: The age of the oldest message that the group has not completed.
        ready_in_s: The time to catch up at the rate of the last minute, or None if the lag is not shrinking.
    """

    behind_s: float
    ready_in_s: float | None


async def lateness(shell: Shell, topics: Topics, group: str, units: Sequence[GroupUnit]) -> Lateness:
    """Compute the lateness of ``group`` from its units."""
    late = sorted([unit for unit in units if unit.lag], key=lambda unit: -unit.lag)[:UNITS_MAX]
    if not late:
        return Lateness(0.0, 0.0)
    since = datetime.now(UTC) - timedelta(seconds=LOOK_BACK_S)
    names = sorted({unit.topic for unit in late})
    ends = dict(zip(names, await asyncio.gather(*[topics.offsets(name, since) for name in names]), strict=True))
    ages = await asyncio.gather(*[_age_s(shell, topics, unit) for unit in late])
    before = await _before(shell, topics, group, late, since)
    done = sum(
        max(unit.checkpoint - before.get((unit.topic, unit.partition, unit.slice), unit.checkpoint), 0) for unit in late
    )
    published = sum(unit.end - ends[unit.topic].get(unit.partition, unit.end) for unit in late)
    nearer = (done - published) / LOOK_BACK_S
    lag = sum(unit.lag for unit in late)
    return Lateness(max(ages), lag / nearer if nearer > 0 else None)


async def _age_s(shell: Shell, topics: Topics, unit: GroupUnit) -> float:
    start = max(unit.checkpoint, unit.start)
    async for message in replay(
        shell, topics, unit.topic, {unit.partition: start}, {unit.partition: unit.end}, None, committed=False
    ):
        return max(time() - message.timestamp / 1000, 0.0)
    return 0.0


async def _before(
    shell: Shell, topics: Topics, group: str, units: Sequence[GroupUnit], since: datetime
) -> dict[tuple[str, int, int], int]:
    """Estimate the group's offsets at time ``since`` from its first checkpoints after that time."""
    found: dict[tuple[str, int, int], int] = {}
    infos = {name: await info_of(shell, name) for name in {unit.topic for unit in units}}
    names = {int(info.topic): name for name, info in infos.items()}
    wanted: dict[int, set[tuple[str, int, int]]] = {}
    for unit in units:
        number = int(infos[unit.topic].groups[unit.partition])
        wanted.setdefault(number, set()).add((unit.topic, unit.partition, unit.slice))
    for number, left in wanted.items():
        async with aclosing(stored_records(shell, topics, number, since)) as pieces:
            while left and (piece := await anext(pieces, None)):
                for record in piece:
                    checkpoint = inspect_checkpoint(record.key or b"", record.value)
                    if checkpoint is None or checkpoint[1] is None or checkpoint[0].group != group:
                        continue
                    place = names.get(checkpoint[0].topic, ""), checkpoint[0].partition, checkpoint[0].slice
                    if place in left:
                        left.discard(place)
                        found[place] = checkpoint[1].offset
    return found
