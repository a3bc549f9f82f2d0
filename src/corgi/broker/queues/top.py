"""The queues that received the most messages recently, counted by the leader of a partition in bounded memory.

The key index is read twice a second; when many messages are new, a sample stands for all of them. Only the largest
counts are kept (the Misra-Gries summary), so each count may be too low by at most 1/KEPT of all messages. The counts
cover the last five to ten seconds.

Invariant: nothing is kept per queue, and the cost of a check hardly grows with the message rate.
"""

from collections import Counter
from collections.abc import Callable, Container, Iterable
from heapq import nlargest

from corgi.base.auth.access import Operation
from corgi.base.errors import OK
from corgi.base.ids import Offset
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import on_topic
from corgi.broker.key_index.census import unsettled
from corgi.broker.key_index.index import UNREADABLE, KeyIndex
from corgi.broker.key_index.names import is_keyless
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.lookup import Lookup
from corgi.broker.queues.partition import Partition
from corgi.broker.queues.sessions import index_of
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.core.state.partitions.reclaim import decided_end
from corgi.core.state.queues.settled import Settled
from corgi.wire.queue_messages import FindHotQueues, FindHotQueuesReply, HotQueue

CHECK_S = 0.5
WINDOW_S = 5.0
KEPT = 500
SAMPLE = 500  # messages that are counted in one check,
SAMPLED_MAX = 50_000  # drawn from this many of the newest
RECENT = 5_000  # a queue's key is looked up among this many of the newest messages


class Frequent:
    """Approximate counts of the most frequent names."""

    __slots__ = ("counts",)

    def __init__(self) -> None:
        self.counts: Counter[int] = Counter()

    def add(self, names: Iterable[int], weight: float = 1) -> None:
        """Count each name ``weight`` times."""
        if weight == 1:
            self.counts.update(names)
        else:
            for name, count in Counter(names).items():
                self.counts[name] += round(count * weight)
        if len(self.counts) > 2 * KEPT:
            least = nlargest(KEPT + 1, self.counts.values())[-1]
            self.counts = Counter({name: count - least for name, count in self.counts.items() if count > least})


class Heat:
    """The counts of one partition, for messages from ``end`` on. ``keys`` caches the keys of reported queues."""

    __slots__ = ("_before", "_before_at", "_index", "_now", "_now_at", "end", "keys", "total", "total_before")

    def __init__(self, index: KeyIndex, end: Offset, now: float) -> None:
        self.end = end
        self.keys: dict[int, bytes] = {}
        self.total = self.total_before = 0
        self._index = index
        self._now, self._before = Frequent(), Frequent()
        self._now_at = self._before_at = now

    @property
    def is_cold(self) -> bool:
        """Whether neither window has a message."""
        return not (self.total or self.total_before)

    def update(self, now: float, chance: Callable[[], float], void: Settled | None = None) -> None:
        """Count the new committed messages. ``void`` has the offsets that hold none."""
        if self.is_cold:  # it has not been updated meanwhile
            self._now_at, self._before_at = max(self._now_at, now - WINDOW_S), max(self._before_at, now - WINDOW_S)
        if now - self._now_at >= WINDOW_S:
            self._before, self._before_at, self.total_before = self._now, self._now_at, self.total
            self._now, self._now_at, self.total = Frequent(), now, 0
            if self.keys:
                self.keys = {name: key for name, key in self.keys.items() if name in self._before.counts}
        end = min(self._index.tail.end, decided_end(self._index.log))
        if end <= self.end:
            return
        new = end - self.end if void is None else void.count_open(self.end, end)
        self.total += new
        offsets, names = self._index.between(max(self.end, end - SAMPLED_MAX), end)
        if void is not None:
            name_at = dict(zip(offsets, names, strict=True))
            names = [name_at[offset] for offset in unsettled(void, offsets)]
        self.end = end
        count = len(names)
        if count <= SAMPLE:
            self._now.add(names, new / count if count else 1)
        else:
            self._now.add([names[int(chance() * count)] for _ in range(SAMPLE)], new / SAMPLE)

    def over_s(self, now: float) -> float:
        """Return the length of the period that the counts cover."""
        return now - self._before_at

    def hottest(self, limit: int) -> list[tuple[int, int]]:
        """Return (name, messages received) of the busiest queues."""
        counts = self._before.counts + self._now.counts
        for name in [name for name in counts if name == UNREADABLE or is_keyless(name)]:
            del counts[name]
        return counts.most_common(limit)

    def newest(self, names: Iterable[int]) -> dict[int, Offset]:
        """Return the last message of each of these queues that has one among the recent messages."""
        offsets, recent = self._index.between(self.end - RECENT, self.end)
        last = dict(zip(recent, offsets, strict=True))
        return {name: Offset(last[name]) for name in names if name in last}


class HotQueues(Service):
    def __init__(self, host: ServiceHost, led: LedPartitions, lookup: Lookup) -> None:
        self._host = host
        self._led = led
        self._lookup = lookup
        self._heats: dict[Partition, Heat] = {}
        self._check_at = 0.0
        led.when_ended.append(self._ended)
        led.when_ticked.append(self._tick)

    def _tick(self, now: float) -> None:
        if now >= self._check_at:
            self._check_at = now + CHECK_S
            for part in self._led.partitions.values():
                heat = self._heats.get(part)
                if heat is not None and heat.end >= part.log.end and not (heat.total or heat.total_before):
                    continue
                try:
                    if part.queues:
                        self._heat(part, now)
                except Exception as error:  # noqa: BLE001 - passed to the scope
                    part.scope.fail(error)

    def _ended(self, part: Partition, _error: int, _text: str) -> None:
        self._heats.pop(part, None)

    def _heat(self, part: Partition, now: float) -> Heat:
        heat = self._heats.get(part)
        if heat is None:
            heat = self._heats[part] = Heat(index_of(part), part.log.end, now)
        void = self._host.groups[part.group].machine.queue_transactions.void.get((part.log.topic, part.log.partition))
        heat.update(now, self._host.random.random, void)
        return heat

    @handles(FindHotQueues, permission=on_topic(Operation.READ))
    async def find(self, client: ClientSession, message: FindHotQueues) -> FindHotQueuesReply:
        """Reply with the busiest queues, and with those that have a queue file."""
        async with self._led.leading(message.topic, message.partition) as part:
            now = self._host.clock.now()
            heat = self._heat(part, now)
            files = {file.queue: file.key or b"" for file in part.shared.files.of(part.log)}
            counts = {**dict.fromkeys(files, 0), **dict(heat.hottest(message.most))}
            over_ms = int(heat.over_s(now) * 1000)
            total = heat.total + heat.total_before
            heat.keys.update(files)
            unnamed = heat.newest([name for name in counts if name not in heat.keys])
            records = await self._lookup.find(part.group, part.log, unnamed.values())
            for name, offset in unnamed.items():
                if offset in records:
                    heat.keys[name] = records[offset].key or b""
            hot = [
                HotQueue(heat.keys[name], count, _tier_of(name, part, files))
                for name, count in counts.items()
                if name in heat.keys
            ]
            hot.sort(key=lambda queue: -queue.count)
            return FindHotQueuesReply(OK, "", over_ms, total, tuple(hot))


def _tier_of(name: int, part: Partition, files: Container[int]) -> str:
    if name in files:
        return "file"
    if name in part.in_memory:
        return "memory"
    return "log"
