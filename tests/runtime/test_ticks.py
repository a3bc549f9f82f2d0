"""When the publishes of several producers start, in virtual time."""

import weakref
from collections.abc import Callable
from dataclasses import dataclass
from itertools import cycle, islice

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.server.runtime.ticks import BUSY_S, RECENT, SMALL_BYTES, Ticks
from corgi.wire.frame import Frame

INTERVAL_S = 0.005


@dataclass
class Timer:
    at: float
    call: Callable[[], None] | None

    def cancel(self) -> None:
        self.call = None


class Clock:
    """The parts of a ``Turn`` and its event loop that ``Ticks`` uses."""

    def __init__(self) -> None:
        self.loop = self
        self.number = 0
        self.now = 0.0
        self.timers: list[Timer] = []

    def time(self) -> float:
        return self.now

    def call_later(self, delay_s: float, call: Callable[[], None]) -> Timer:
        self.timers.append(Timer(self.now + delay_s, call))
        return self.timers[-1]

    def advance(self, seconds: float) -> None:
        until = self.now + seconds
        while self.timers and self.timers[0].at <= until:
            timer = self.timers.pop(0)
            if timer.call is not None:
                self.now = timer.at
                timer.call()
        self.now = until
        self.number += 1


class Connection:
    """A producer that numbers its requests, and records when each has arrived and started."""

    def __init__(self, ticks: Ticks, clock: Clock) -> None:
        self._ticks = ticks
        self._clock = clock
        self.arrived: list[float] = []
        self.started: dict[int, float] = {}

    @property
    def waiting(self) -> int:
        return len(self.arrived) - len(self.started)

    def publish(self, *, overlaps: bool = False, size: int = 100) -> None:
        self._ticks.publish_received(self, self._frame(size), overlaps=overlaps)

    def ask(self) -> None:
        self._ticks.other_received(self, self._frame(0))

    def end(self) -> None:
        self._ticks.input_ended(self)

    def start_request(self, frame: Frame) -> None:
        assert frame.correlation == len(self.started), "requests start once, in order"
        self.started[frame.correlation] = self._clock.now

    def _frame(self, size: int) -> Frame:
        self.arrived.append(self._clock.now)
        return Frame(0, len(self.arrived) - 1, memoryview(b""), memoryview(bytes(size)))


class Producers:
    def __init__(self, busy: int, interval_s: float = INTERVAL_S) -> None:
        """The first ``busy`` of eight producers are equally busy. A tick has just passed, and nothing waits."""
        self.clock = Clock()
        self.ticks = Ticks(self.clock, interval_s)
        self.all = [Connection(self.ticks, self.clock) for _ in range(8)]
        for connection in islice(cycle(self.all[:busy]), RECENT):
            connection.publish(overlaps=True)
            connection.ask()
            self.clock.advance(0)

    @property
    def waiting(self) -> int:
        return sum(connection.waiting for connection in self.all)


def test_publishes_of_busy_producers_start_together_after_the_interval() -> None:
    producers = Producers(busy=8)
    for connection in producers.all[:4]:
        producers.clock.advance(INTERVAL_S / 5)
        connection.publish()
    assert producers.waiting == 4
    producers.clock.advance(INTERVAL_S)
    assert [max(connection.started.values()) for connection in producers.all[:4]] == [pytest.approx(INTERVAL_S)] * 4


def test_first_publish_after_a_pause_starts_at_once() -> None:
    producers = Producers(busy=8)
    producers.clock.advance(INTERVAL_S)
    producers.all[0].publish()
    assert producers.waiting == 0


def test_publishes_of_the_same_iteration_join_a_tick() -> None:
    producers = Producers(busy=8)
    producers.clock.advance(INTERVAL_S)
    for connection in producers.all[:3]:
        connection.publish()
    assert producers.waiting == 0
    producers.clock.advance(0)
    producers.all[0].publish()
    assert producers.waiting == 1


def test_lone_busy_producer_never_waits() -> None:
    producers = Producers(busy=1)
    for _ in range(5):
        producers.all[1].publish()
        producers.all[0].publish(overlaps=True)
        assert producers.waiting == 0
        producers.clock.advance(0)


def test_producer_that_awaits_each_answer_never_waits() -> None:
    producers = Producers(busy=7)
    producers.all[0].publish()
    producers.all[7].publish()
    assert (producers.all[0].waiting, producers.all[7].waiting) == (1, 0)


@pytest.mark.parametrize(("busy", "most"), [(2, 2), (4, 3), (8, 5)])
def test_publishes_start_once_most_of_equally_busy_producers_have_one(busy: int, most: int) -> None:
    producers = Producers(busy)
    for connection in producers.all[: most - 1]:
        connection.publish()
    assert producers.waiting == most - 1
    producers.all[most - 1].publish()
    assert producers.waiting == 0


@pytest.mark.parametrize("window", [2, 5])
@pytest.mark.parametrize("neighbour_s", [0.2, 0.01])
def test_quieter_neighbour_does_not_slow_a_producer_with_a_window(window: int, neighbour_s: float) -> None:
    """The producer sends ``window`` publishes, and waits one round after the last has started."""
    round_s, rounds = 0.0005, 0
    producers = Producers(busy=2)
    producer, neighbour = producers.all[:2]
    neighbour_at = 0.0
    while producers.clock.now < 1:
        if producers.clock.now >= neighbour_at:
            neighbour_at += neighbour_s
            neighbour.publish()
            neighbour.publish(overlaps=True)
        if not producer.waiting:
            rounds += 1
            for number in range(window):
                producer.publish(overlaps=number > 0)
        producers.clock.advance(round_s)
    assert rounds > 0.95 / round_s


def test_large_publish_starts_at_once_and_makes_no_producer_busy() -> None:
    producers = Producers(busy=4)
    producers.all[0].publish()
    producers.all[0].publish(size=SMALL_BYTES + 1)
    producers.all[7].publish(size=SMALL_BYTES + 1, overlaps=True)
    assert producers.waiting == 0
    assert producers.all[7] not in producers.ticks.busy


def test_waiting_publishes_are_bounded_with_any_number_of_producers() -> None:
    producers = Producers(busy=8)
    producers.all = [Connection(producers.ticks, producers.clock) for _ in range(10 * RECENT)]
    most = 0
    for connection in producers.all:
        connection.publish(overlaps=True)
        most = max(most, producers.waiting)
    assert most == RECENT // 2


def test_request_of_another_connection_starts_no_publish() -> None:
    producers = Producers(busy=8)
    producers.all[0].publish()
    producers.all[1].ask()
    producers.all[2].end()
    assert [connection.waiting for connection in producers.all[:2]] == [1, 0]


def test_publishes_of_a_connection_that_ends_are_started() -> None:
    producers = Producers(busy=8)
    producers.all[0].publish()
    producers.all[0].end()
    assert producers.waiting == 0
    ended = weakref.ref(producers.all.pop(0))
    assert ended() is None


def test_producer_is_alone_again_after_the_others_have_stopped() -> None:
    producers = Producers(busy=8)
    producers.clock.advance(BUSY_S)
    for _ in range(3):
        producers.all[0].publish(overlaps=True)
        assert producers.waiting == 0
        producers.clock.advance(0)
    assert list(producers.ticks.busy) == producers.all[:1]


def test_interval_of_zero_lets_nothing_wait() -> None:
    producers = Producers(busy=8, interval_s=0)
    producers.all[0].publish(overlaps=True)
    assert producers.waiting == 0


ACTIONS: list[Callable[[Connection], None]] = [
    Connection.publish,
    lambda connection: connection.publish(overlaps=True),
    lambda connection: connection.publish(overlaps=True),
    lambda connection: connection.publish(size=SMALL_BYTES + 1),
    Connection.ask,
    Connection.end,
]
PAUSES_S = [None, 0, 0, INTERVAL_S / 5, INTERVAL_S, BUSY_S - INTERVAL_S / 2]  # None stays in the same iteration


@given(st.lists(st.tuples(st.integers(0, 7), st.sampled_from(ACTIONS), st.sampled_from(PAUSES_S)), max_size=60))
def test_every_request_starts_in_order_within_the_interval(steps) -> None:
    producers = Producers(busy=8)
    for number, action, pause_s in steps:
        action(producers.all[number])
        assert producers.ticks.busy or not producers.waiting
        if pause_s is not None:
            producers.clock.advance(pause_s)
    producers.clock.advance(2 * INTERVAL_S)
    assert producers.waiting == 0
    for connection in producers.all:
        waits_s = [connection.started[number] - at for number, at in enumerate(connection.arrived)]
        assert max(waits_s) <= INTERVAL_S * 1.001
