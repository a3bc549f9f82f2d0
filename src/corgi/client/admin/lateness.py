"""``mq.lateness``: a consumer group's lag in seconds, and an estimate of when it will catch up."""

import asyncio
from collections.abc import Sequence
from contextlib import aclosing
from datetime import UTC, datetime, timedelta

import msgspec

from corgi.client.admin.groups import OLDEST_MAX, GroupDescription, Groups, GroupUnit, OldestMessage
from corgi.client.topics.api import Topics
from corgi.client.trace.history import Checkpoint, read_history
from corgi.client.trace.records import stored_records
from corgi.client.transport.requests import info_of
from corgi.client.transport.shell import Shell

LOOK_BACK_S = 60.0


class Lateness(msgspec.Struct, frozen=True):
    """A consumer group's lag, measured in time.

    Attributes:
        behind_s: The age of the oldest message that the group has not completed.
        ready_in_s: The time to catch up at the rate of the last minute, or None if the lag is not shrinking.
    """

    behind_s: float
    ready_in_s: float | None

    @classmethod
    def estimate(cls, oldest: Sequence[OldestMessage], lag: int, growth_per_s: float, now: float) -> Lateness:
        """Compute the lateness from samples of your own.

        Args:
            oldest: The result of `mq.groups.oldest`.
            lag: The group's lag in messages.
            growth_per_s: The change of the lag per second.
            now: The time of the samples, in seconds since the epoch.
        """
        behind_s = max(now - oldest[0].timestamp / 1000, 0.0) if oldest else 0.0
        return cls(behind_s, 0.0 if not lag else lag / -growth_per_s if growth_per_s < 0 else None)


async def lateness(shell: Shell, topics: Topics, groups: Groups, group: GroupDescription) -> Lateness:
    """Compute the lateness of ``group`` from its units with the highest lag."""
    late = sorted([unit for unit in group.units if unit.lag], key=lambda unit: -unit.lag)[:OLDEST_MAX]
    if not late:
        return Lateness(0.0, 0.0)
    since = datetime.fromtimestamp(shell.wall(), UTC) - timedelta(seconds=LOOK_BACK_S)
    names = sorted({unit.topic for unit in late})
    ends = dict(zip(names, await asyncio.gather(*[topics.offsets(name, since) for name in names]), strict=True))
    oldest = await groups.oldest(group)
    before = await _before(shell, topics, group.name, late, since)
    done = sum(
        max(unit.checkpoint - before.get((unit.topic, unit.partition, unit.slice), unit.checkpoint), 0) for unit in late
    )
    published = sum(unit.end - ends[unit.topic].get(unit.partition, unit.end) for unit in late)
    return Lateness.estimate(oldest, sum(unit.lag for unit in late), (published - done) / LOOK_BACK_S, shell.wall())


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
                for _, key, body in filter(None, map(read_history, piece)):
                    place = names.get(key.topic, ""), key.partition, key.slice
                    if isinstance(body, Checkpoint) and key.group == group and place in left:
                        left.discard(place)
                        found[place] = body.offset
    return found
