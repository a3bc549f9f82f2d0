"""The prefetch policy of a queue worker, against a model of partitions with a leader that fills every credit."""

from collections import Counter, deque

import pytest

from corgi.client.consume.leases.prefetch import HYSTERESIS, WAIT_CHECKS, Prefetch, even_credit, prefetch_limit

pytestmark = pytest.mark.long


class Partition:
    """Every message has its own key, unless ``one_key`` is set."""

    def __init__(self, backlog: int, credit: int) -> None:
        self.backlog = backlog
        self.credit = credit
        self.waiting: deque[int] = deque()  # the check at which each message arrived
        self.running = 0
        self.one_key = False
        self.changes = 0

    @property
    def held_count(self) -> int:
        return len(self.waiting) + self.running

    @property
    def ready_since(self) -> int | None:
        return self.waiting[0] if self.waiting and not (self.one_key and self.running) else None

    @property
    def ready_count(self) -> int:
        return 0 if self.ready_since is None else len(self.waiting)

    @property
    def has_unstarted(self) -> bool:
        return bool(self.waiting)

    def set_credit(self, credit: int, *, return_unstarted: bool = False) -> None:
        self.credit, self.changes = credit, self.changes + 1
        if return_unstarted:
            self.backlog += len(self.waiting)
            self.waiting.clear()


class Worker:
    """Time advances in steps, ten to a check. A handler takes ``steps`` of them."""

    def __init__(self, backlogs: list[int], concurrency: int, steps: int, message_bytes: int = 100) -> None:
        credit = even_credit(prefetch_limit(concurrency), len(backlogs))
        self.partitions = [Partition(backlog, credit) for backlog in backlogs]
        self.prefetch = Prefetch(self.partitions, concurrency, 1_000_000)
        self.started: Counter[Partition] = Counter()
        self.running: deque[tuple[int, Partition]] = deque()
        self._rotation = deque(self.partitions)
        self._concurrency, self._steps, self._message_bytes = concurrency, steps, message_bytes
        self._now = 0

    @property
    def held(self) -> int:
        return sum(partition.held_count for partition in self.partitions)

    def run(self, checks: int) -> None:
        for _ in range(10 * checks):
            self._now += 1
            for partition in self.partitions:
                self._deliver(partition)
                self._start()
            while self.running and self.running[0][0] <= self._now:
                self.running.popleft()[1].running -= 1
                self._start(finished=True)
            if self._now % 10 == 0:
                self.prefetch.check(idle=len(self.running) < self._concurrency, running=len(self.running))

    def _deliver(self, partition: Partition) -> None:
        count = min(partition.backlog, partition.credit - partition.held_count)
        if count > 0 and not (partition.one_key and partition.held_count):
            partition.backlog -= count
            partition.waiting.extend([self.prefetch.checks] * count)
            self.prefetch.delivered(partition, count, count * self._message_bytes)

    def _start(self, *, finished: bool = False) -> None:
        while len(self.running) < self._concurrency:
            partition = next((one for one in self._rotation if one.ready_since is not None), None)
            if partition is None:
                if finished:
                    self.prefetch.starved()
                return
            self._rotation.rotate(-self._rotation.index(partition) - 1)
            partition.waiting.popleft()
            partition.running += 1
            self.started[partition] += 1
            self.running.append((self._now + self._steps, partition))
            self.prefetch.started(partition)


def test_a_busy_worker_returns_everything_that_it_has_not_started() -> None:
    worker = Worker([5] * 16, concurrency=1, steps=1000)
    worker.run(WAIT_CHECKS + 2)
    assert worker.held == 1
    changes = sum(partition.changes for partition in worker.partitions)
    worker.run(50)
    assert (worker.held, sum(partition.changes for partition in worker.partitions)) == (1, changes)


@pytest.mark.parametrize("steps", [1, 7, 25, 100])
@pytest.mark.parametrize("partitions", [2, 16])
def test_every_partition_is_served_however_slow_the_handler_is(steps: int, partitions: int) -> None:
    worker = Worker([10**6] * partitions, concurrency=1, steps=steps)
    worker.run(steps * partitions)  # time for ten messages of each
    assert min(worker.started[partition] for partition in worker.partitions) >= 3


@pytest.mark.parametrize("steps", [1, 5, 30, 200])
@pytest.mark.parametrize("backlogs", [[10**6] * 8, [10**6] + [0] * 63, [10**6] * 48], ids=["even", "skewed", "many"])
def test_handlers_stay_busy_within_the_limit(steps: int, backlogs: list[int]) -> None:
    worker = Worker(backlogs, concurrency=64, steps=steps)
    worker.run(20)
    before = worker.started.total()
    for _ in range(100):
        worker.run(1)
        assert worker.held <= prefetch_limit(64) + len(backlogs)
    assert worker.started.total() - before >= 0.9 * 64 * 1000 / steps


def test_a_worker_that_keeps_up_changes_no_credit() -> None:
    worker = Worker([10**6] * 8, concurrency=64, steps=1)
    worker.run(50)
    assert [partition.changes for partition in worker.partitions] == [0] * 8


def run_instantly(prefetch: Prefetch, partition: Partition, checks: int) -> None:
    """Handle each delivery at once. Ten of them fit between two checks."""
    for _ in range(checks):
        partition.running = partition.credit
        prefetch.delivered(partition, partition.credit, partition.credit * 100)
        for _ in range(10 * partition.credit):
            prefetch.started(partition)
        partition.running = 0
        prefetch.check(idle=True)


@pytest.mark.parametrize(
    ("concurrency", "bytes_max", "limit", "expected"),
    [(1, 10**6, 0, 250), (64, 10**6, 0, 4_000), (64, 100_000, 0, 1_000), (64, 10**6, 100, 100)],
    ids=["per handler", "per partition", "by size", "set by the caller"],
)
def test_fast_handlers_raise_the_limit_to_its_cap(concurrency: int, bytes_max: int, limit: int, expected: int) -> None:
    partition = Partition(0, limit or prefetch_limit(concurrency))
    run_instantly(Prefetch([partition], concurrency, bytes_max, limit), partition, 12)
    assert expected / HYSTERESIS < partition.credit < expected * HYSTERESIS


def test_a_raised_limit_falls_when_the_handlers_become_slow() -> None:
    worker = Worker([10**6], concurrency=8, steps=20)
    run_instantly(worker.prefetch, worker.partitions[0], 12)
    worker.run(1)
    assert worker.held > 1_000
    worker.run(WAIT_CHECKS + 3)
    assert worker.held <= prefetch_limit(8)


def test_budget_recovers_although_a_distant_leader_keeps_the_rate_low() -> None:
    partition = Partition(0, prefetch_limit(8))
    prefetch = Prefetch([partition], 8, 10**6)
    prefetch.fit_link(0, 10_000)
    assert partition.credit == 1
    for _ in range(20):
        partition.running = partition.credit
        prefetch.delivered(partition, 1, 100)
        prefetch.check(idle=True, running=0)
    assert partition.credit > 8 / HYSTERESIS


def test_large_messages_lower_the_limit() -> None:
    worker = Worker([10**6] * 4, concurrency=8, steps=2, message_bytes=500_000)
    worker.run(10)
    assert worker.held <= 8


def test_a_stuck_key_does_not_keep_the_credit_of_its_partition() -> None:
    worker = Worker([10**6], concurrency=4, steps=10**6)
    [partition] = worker.partitions
    partition.one_key = True
    worker.run(WAIT_CHECKS + 2)
    assert partition.held_count == 1 < partition.credit


def test_checks_stop_when_nothing_is_held() -> None:
    worker = Worker([3, 3], concurrency=1, steps=60)
    worker.run(60)
    assert worker.started.total() == 6
    assert not worker.prefetch.active
    assert all(partition.credit for partition in worker.partitions)


def check_after_instant_jobs(prefetch: Prefetch, partitions: list[Partition], jobs_each: int) -> None:
    for partition in partitions:
        partition.running = partition.credit
        prefetch.delivered(partition, partition.credit, partition.credit * 100)
        prefetch.started(partition, jobs_each)
        partition.running = 0
    prefetch.check(idle=True)


@pytest.mark.parametrize(("count", "credit"), [(1, 4_000), (2, 4_000), (8, 2_000), (32, 500)])
def test_fast_limit_has_a_cap_per_partition_and_in_total(count: int, credit: int) -> None:
    partitions = [Partition(0, 10) for _ in range(count)]
    prefetch = Prefetch(partitions, 100, 10**8)
    for _ in range(10):
        check_after_instant_jobs(prefetch, partitions, 50_000)
    assert {partition.credit for partition in partitions} == {credit}
    assert prefetch.first_credit(0) == credit


def test_starved_worker_gets_one_interval_of_work_at_once() -> None:
    partition = Partition(0, prefetch_limit(100))
    prefetch = Prefetch([partition], 100, 10**8)
    for _ in range(2):
        check_after_instant_jobs(prefetch, [partition], 3_000)
    assert partition.credit == 100 + 3_000


def test_raised_credits_fall_before_the_checks_stop() -> None:
    partitions = [Partition(0, 10) for _ in range(8)]
    prefetch = Prefetch(partitions, 100, 10**8)
    for _ in range(5):
        check_after_instant_jobs(prefetch, partitions, 5_000)
    for _ in range(20):
        if prefetch.active:
            prefetch.check(idle=True)
    assert not prefetch.active
    assert [(partition.credit, partition.changes) for partition in partitions] == [(500, 2)] * 8


@pytest.mark.parametrize("starts", [[3_000, 600], [3_000, 3_000, 3_000, 300]])
def test_uneven_rate_does_not_change_the_credit(starts: list[int]) -> None:
    partition = Partition(0, prefetch_limit(100))
    prefetch = Prefetch([partition], 100, 10**8)
    for jobs in starts * 20:
        check_after_instant_jobs(prefetch, [partition], jobs)
    assert partition.changes == 1


def test_limit_for_large_batches_is_not_capped() -> None:
    partition = Partition(0, 10)
    prefetch = Prefetch([partition], 4, 10**8, batch=500)
    for _ in range(3):
        check_after_instant_jobs(prefetch, [partition], 100)
    prefetch.check(idle=True)
    assert partition.credit == prefetch_limit(4, 500) == 6_000


@pytest.mark.parametrize(("earlier_jobs", "jobs"), [(0, 0), (0, 1_000), (5_000, 1_000)])
def test_credits_rest_only_after_a_fast_backlog_has_ended(earlier_jobs: int, jobs: int) -> None:
    """A credit that has just been raised is not yet full, which looks like the end of its backlog."""
    partitions = [Partition(0, 4_000) for _ in range(3)]
    prefetch = Prefetch(partitions, 100, 10**8)
    check_after_instant_jobs(prefetch, partitions, earlier_jobs)
    for _ in range(20):
        prefetch.started(partitions[0], 3 * jobs)
        prefetch.check(idle=True)
    assert not any(partition.changes for partition in partitions)


def overload(prefetch: Prefetch, partition: Partition, waiting: int, started: int) -> None:
    partition.waiting.extend([prefetch.checks - WAIT_CHECKS] * waiting)
    prefetch.started(partition, started)
    prefetch.starved()
    prefetch.check(idle=False)


def test_paused_partition_resumes_within_its_cap() -> None:
    partition = Partition(0, 10)
    prefetch = Prefetch([partition], 100, 10**8)
    check_after_instant_jobs(prefetch, [partition], 50_000)
    overload(prefetch, partition, waiting=1, started=50_000)
    assert partition.credit == 0
    prefetch.starved()
    assert partition.credit == 4_000


def test_one_fast_interval_does_not_let_an_overloaded_worker_keep_its_messages() -> None:
    partition = Partition(0, prefetch_limit(100))
    overload(Prefetch([partition], 100, 10**8), partition, waiting=400, started=100)
    assert partition.backlog == 400
