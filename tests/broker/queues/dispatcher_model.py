"""A dispatcher with two workers, and the operations that tests apply to it."""

import random
from collections import Counter

from corgi.base.ids import Offset, TopicId
from corgi.base.jobs.queue_controls import ControlChange, OwnLimitsChange, changed_controls, with_own_limits
from corgi.broker.key_index.index import KeyIndex
from corgi.broker.key_index.memory_files import MemoryFiles
from corgi.broker.key_index.names import KEYLESS, with_priority
from corgi.broker.queues.dispatch.dispatcher import Dispatcher
from corgi.broker.queues.dispatch.queue_state import Queue
from corgi.broker.service.scopes import Kind, Scope, Scopes, Subject
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settled import Settled, settle
from corgi.core.state.queues.settlement_records import Settlement

KEYS = (None, b"a", b"b", b"c")


class Worker:
    name, queue, client, run_max = "worker", None, None, 4

    def __init__(self) -> None:
        self.out: dict[Offset, Queue] = {}


class Model:
    crowded, packing, takers = False, True, 2

    def __init__(self, chance: random.Random) -> None:
        self.chance = chance
        self.log = PartitionLog(TopicId(20), 0)
        self.index = KeyIndex(self.log, MemoryFiles(lambda _: None), 0)
        self.index.priorities = chance.choice((1, 3))
        self.scope = Scope(Scopes(self), Subject(Kind.TOPIC, "dispatcher"))
        self.dispatch = Dispatcher(self.index, Settled(), self)
        self.workers = Worker(), Worker()
        self.messages: list[tuple[bytes | None, int]] = []
        self.now_ms = 1

    def steady_ms(self) -> int:
        return self.now_ms

    elapsed_ms = steady_ms

    def schedule(self) -> None: ...

    def record(self, settlement: Settlement) -> None:
        self.dispatch.settled = settle(self.dispatch.settled, settlement, self.log.end)

    def change(self, change: ControlChange) -> None:
        settled = self.dispatch.settled
        self.dispatch.settled = settled._replace(controls=changed_controls(settled.controls, change))

    def in_flight(self) -> list[Offset]:
        return [offset for worker in self.workers for offset in worker.out]

    def publish(self) -> None:
        key, priority = self.chance.choice(KEYS), self.chance.randrange(self.index.priorities)
        name = KEYLESS if key is None else self.index.hash_of(key)
        self.index.tail.add([self.log.end], [with_priority(name, priority) if self.index.priorities > 1 else name])
        self.messages.append((key, priority))
        self.index.tail.end = self.log.end = Offset(self.log.end + 1)

    def take(self) -> None:
        while self.dispatch.scan():
            pass
        before, settled = self.in_flight(), self.dispatch.settled
        taken, controls = self.dispatch.delivery.take(self.chance.choice(self.workers), 5), settled.controls
        running = Counter(self.messages[offset][0] for offset in (*before, *taken))
        assert not taken or running.total() <= (controls.concurrency or running.total())
        for offset in taken:
            key, tried = self.messages[offset][0], settled.tries.get(offset)
            assert not any((offset in before, settled.has(offset), key in controls.paused_keys))
            assert tried is None or tried.not_before_ms <= self.now_ms
            if key is not None and (concurrency := controls.of_key(key)[0]) > 1:
                assert running[key] <= concurrency
            elif key is not None:
                assert key not in [self.messages[one][0] for one in before]
                earlier = [one for one in settled.open_in(0, offset) if self.messages[one] == self.messages[offset]]
                assert set(earlier) <= set(taken)

    def acknowledge(self) -> None:
        for offset in self.in_flight()[: self.chance.randrange(4)]:
            self.record(Settlement(((offset, offset + 1),)))
            self.dispatch.returns.done([offset])

    def retry(self) -> None:
        for offset in self.in_flight()[:1]:
            until_ms = self.now_ms + self.chance.choice((0, 300, 2_000))
            self.record(Settlement(tries=((offset, until_ms, 1),)))
            self.dispatch.returns.failed(offset, until_ms)

    def give_back(self) -> None:
        self.dispatch.returns.give_back(self.chance.choice(self.workers), locked=False)

    def rescan(self) -> None:
        self.dispatch._queues.rescan(Offset(self.chance.randrange(self.log.end + 1)))

    def control(self) -> None:
        choice = self.chance.choice
        self.change(choice((
            ControlChange(key_concurrency=choice((1, 3))),
            ControlChange(concurrency=choice((0, 4))),
            ControlChange(paused=choice((False, True)), key=b"a"),
        )))  # fmt: skip

    def limit_key(self) -> None:
        choice, settled = self.chance.choice, self.dispatch.settled
        change = OwnLimitsChange(choice((b"a", b"b")), choice((0, 1, 2, 4)), choice((None, "", "20/s")))
        self.dispatch.settled = settled._replace(controls=with_own_limits(settled.controls, change))

    def wait(self) -> None:
        self.now_ms += 100
        self.dispatch.step()
