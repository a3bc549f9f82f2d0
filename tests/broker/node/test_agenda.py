"""The ready list and the timers of services."""

from math import inf
from unittest.mock import Mock

import pytest

from corgi.broker.node.agenda import PATROL_S, Agenda
from corgi.broker.service.scopes import Kind, Scope, Scopes, Subject
from corgi.broker.service.service import Service
from memory_cluster import TestClock


class Timed(Service):
    def __init__(self, name: str, calls: list[str]) -> None:
        self.name = name
        self.calls = calls
        self.due: float | None = None
        self.passes_to: Timed | None = None

    def advance(self, now: float) -> None:
        self.calls.append(f"advance {self.name}")
        if self.due is not None and now >= self.due:
            self.due = None

    def next_deadline(self) -> float | None:
        self.calls.append(f"ask {self.name}")
        return self.due

    def flush(self) -> None:
        self.calls.append(f"flush {self.name}")
        if self.passes_to is not None:
            self.passes_to.wake()


class Services:
    """Two services, just after a patrol."""

    def __init__(self) -> None:
        self.clock = TestClock()
        self.calls: list[str] = []
        self.low, self.high = Timed("low", self.calls), Timed("high", self.calls)
        scopes = Scopes(Mock(clock=self.clock))
        self.scopes = {service: Scope(scopes, Subject(Kind.SERVICE, service.name)) for service in (self.low, self.high)}
        self.agenda = Agenda((self.low, self.high), self.scopes.__getitem__, scopes, self.clock)
        self.iterate(timer=True)

    def iterate(self, *, timer: bool = False, after_s: float = 0.0) -> list[str]:
        self.calls.clear()
        self.clock.time += after_s
        if timer:
            self.agenda.advance(self.clock.time)
        self.agenda.flush()
        self.agenda.next_deadline()
        return self.calls[:]


@pytest.fixture
def services() -> Services:
    return Services()


def test_services_without_news_are_not_called(services: Services) -> None:
    assert services.iterate() == services.iterate(timer=True, after_s=0.03) == []
    assert services.agenda.next_deadline() == inf


def test_only_the_service_whose_deadline_has_come_is_advanced(services: Services) -> None:
    services.high.due = services.clock.time + 0.01
    services.high.wake()
    assert services.iterate() == ["flush high", "ask high"]
    assert services.agenda.next_deadline() == services.high.due
    assert services.iterate(timer=True, after_s=0.005) == []
    assert services.iterate(timer=True, after_s=0.01) == ["advance high", "flush high", "ask high"]
    assert services.agenda.next_deadline() == inf


def test_callback_in_a_scope_wakes_its_service(services: Services) -> None:
    services.scopes[services.low].run(lambda: None)
    assert services.iterate() == ["flush low", "ask low"]


def test_work_passed_down_is_served_in_the_same_iteration(services: Services) -> None:
    services.high.passes_to = services.low
    services.high.wake()
    assert services.iterate()[:2] == ["flush high", "flush low"]


def test_unfinished_work_continues_in_every_iteration(services: Services) -> None:
    services.low.due = services.clock.time
    services.low.wake()
    assert services.iterate() == services.iterate() == ["flush low", "ask low"]


def test_service_that_the_poll_itself_wakes_is_not_forgotten(services: Services) -> None:
    def notice_a_clock_step() -> float:
        services.low.wake()
        return services.clock.time

    services.low.next_deadline = notice_a_clock_step
    assert services.agenda.forgotten() == []


def test_forgotten_deadline_is_reported_and_found_by_the_next_patrol(services: Services) -> None:
    services.low.due = services.clock.time + 5
    assert services.agenda.forgotten() == ["low"]
    services.iterate(timer=True, after_s=PATROL_S)
    assert services.agenda.forgotten() == []
    assert services.agenda.next_deadline() == services.low.due


def test_service_that_wakes_itself_whenever_it_is_asked_is_paused() -> None:
    class Restless(Service):
        def next_deadline(self) -> None:
            self.wake()

    clock, bugs = TestClock(), []
    restless, calm = Restless(), Timed("calm", [])
    calm.due = clock.time + 60
    scopes = Scopes(Mock(clock=clock))
    scopes.admit = bugs.append
    scope_of = {
        restless: Scope(scopes, Subject(Kind.SERVICE, "restless"), restart=Mock()),
        calm: Scope(scopes, Subject(Kind.SERVICE, "calm"), restart=Mock()),
    }
    agenda = Agenda((restless, calm), scope_of.__getitem__, scopes, clock)
    assert agenda.next_deadline() == calm.due
    assert [bug.code for bug in bugs] == ["invariant-failed"]
    assert (scope_of[restless].paused, scope_of[calm].paused) == (True, False)


@pytest.mark.parametrize("count", [2, 3, 7])
@pytest.mark.parametrize("culprit", [0, 1])
def test_services_that_another_keeps_waking_are_not_paused(count: int, culprit: int) -> None:
    class Restless(Service):
        def next_deadline(self) -> None:
            assert len(bugs) <= 1, "the wrong services fail"
            for service in services:
                service.wake()

    clock, bugs = TestClock(), []
    services: list[Service] = [Restless() if rank == culprit else Timed("calm", []) for rank in range(count)]
    scopes = Scopes(Mock(clock=clock))
    scopes.admit = bugs.append
    scope_of = {one: Scope(scopes, Subject(Kind.SERVICE, str(id(one))), restart=Mock()) for one in services}
    Agenda(services, scope_of.__getitem__, scopes, clock).next_deadline()
    assert [rank for rank, service in enumerate(services) if scope_of[service].paused] == [culprit]
