"""What a Celery task costs in requests and thread switches, and what those savings must not change."""

import asyncio
from collections import Counter
from types import SimpleNamespace

import celery_tasks
import pytest
from celery import states

from corgi.client.core.client import Client
from corgi.contrib import jobs
from corgi.contrib.celery import settlements
from corgi.contrib.celery.settlements import BUSY_LINGER_S, BUSY_TASKS, LINGER_S, Settlements
from corgi.wire.lookup_messages import LookUpKey
from waiting import PATIENCE_S


@pytest.fixture
def backend(servers, name, patient_adapters):
    with celery_tasks.create(f"corgi://{servers}/{name[-60:].strip('-')}") as app:
        app.backend.mark_as_done("creates the topic", 0)
        yield app.backend
    jobs.close_clients()


@pytest.fixture
def costs(backend, monkeypatch):
    """Count the visits to the client's thread, and the reads by key."""
    counts, wait_for, ask = Counter(), jobs.ProcessClient.wait_for, Client.ask

    def visit(*arguments):
        counts["visits"] += 1
        return wait_for(*arguments)

    def request(core, message, *arguments, **options):
        counts["reads"] += isinstance(message, LookUpKey)
        return ask(core, message, *arguments, **options)

    monkeypatch.setattr(jobs.ProcessClient, "wait_for", visit)
    monkeypatch.setattr(Client, "ask", request)
    return counts


@pytest.mark.long
def test_first_result_takes_one_visit(backend, costs):
    backend.mark_as_done("task", 1)
    assert costs == {"visits": 1, "reads": 1}


@pytest.mark.long
@pytest.mark.parametrize("first", [states.STARTED, states.RETRY, states.FAILURE, states.SUCCESS])
@pytest.mark.parametrize("second", [states.FAILURE, states.SUCCESS])
def test_only_a_success_is_never_replaced(backend, first, second):
    for state, text in ((first, "first"), (second, "second")):
        backend.store_result("task", ValueError(text) if state in states.EXCEPTION_STATES else text, state)
    meta = backend.get_task_meta("task", cache=False)
    assert (meta["status"], str(meta["result"])) == (
        (first, "first") if first == states.SUCCESS else (second, "second")
    )


@pytest.mark.long
def test_group_can_be_saved_again(backend):
    for members in (["a"], ["a", "b"]):
        results = [backend.app.AsyncResult(member) for member in members]
        backend.app.GroupResult("group", results).save()
    assert [result.id for result in backend.restore_group("group", cache=False)] == ["a", "b"]


@pytest.mark.long
def test_waiting_for_a_result_takes_one_read(backend, costs, monkeypatch):
    key, results = backend.get_key_for_task("task"), backend._results
    value, newest = backend.encode({"status": states.SUCCESS, "result": 7}).encode(), results.newest

    async def store_afterwards(mq, *arguments, **options):
        found, _ = await asyncio.gather(newest(mq, *arguments, **options), store(mq))
        return found

    async def store(mq):
        await mq.get(results.topic, key)  # a round trip, so that the other read comes first
        await results.put(mq, key, value)

    monkeypatch.setattr(results, "newest", store_afterwards)
    assert backend.wait_for("task", interval=PATIENCE_S)["result"] == 7
    assert costs == {"visits": 1, "reads": 2}


class Loop:
    """A clock and one timer."""

    def __init__(self):
        self.now, self.timer = 0.0, None

    def time(self):
        return self.now

    def call_later(self, delay_s, callback):
        due = self.now + delay_s
        self.timer = SimpleNamespace(when=lambda: due, cancel=lambda: setattr(self, "timer", None), fire=callback)
        return self.timer

    def advance(self, seconds):
        self.now += seconds
        if self.timer is not None and self.timer.when() <= self.now + 1e-9:
            self.timer.fire()


@pytest.fixture
def loop(monkeypatch):
    loop = Loop()
    monkeypatch.setattr(settlements, "asyncio", SimpleNamespace(get_running_loop=lambda: loop))
    return loop


def settlements_with(unstarted):
    return Settlements(SimpleNamespace(post=lambda function, *arguments: function(*arguments)), lambda: unstarted)


@pytest.mark.parametrize(
    ("unstarted", "linger_s", "requests"),
    [(BUSY_TASKS, BUSY_LINGER_S, 5), (BUSY_TASKS - 1, BUSY_LINGER_S, 20), (BUSY_TASKS, LINGER_S, 20)],
)
def test_only_a_busy_worker_collects_more_acknowledgements(loop, unstarted, linger_s, requests):
    pending, times = settlements_with(unstarted), []
    for _ in range(100):
        pending.add(lambda: times.append(loop.now), send_at=32, linger_s=linger_s)
        loop.advance(0.001)
    assert (len(times), len(set(times))) == (100, requests)


@pytest.mark.parametrize(("after_s", "due_s"), [(0.001, 0.001 + LINGER_S), (0.019, BUSY_LINGER_S)])
def test_urgent_acknowledgement_shortens_the_wait(loop, after_s, due_s):
    pending = settlements_with(BUSY_TASKS)
    pending.add(list, send_at=32, linger_s=BUSY_LINGER_S)
    loop.advance(after_s)
    pending.add(list, send_at=32)
    assert loop.timer.when() == pytest.approx(due_s)
