"""What a Celery task costs in requests and thread switches, and what those savings must not change."""

import asyncio
from collections import Counter
from types import SimpleNamespace

import celery_tasks
import pytest
from celery import states

from corgi._internal import publish_first
from corgi.client.core.client import Client
from corgi.contrib import jobs
from corgi.contrib.celery.errors import ResultNotRead
from corgi.contrib.jobs import settlements
from corgi.contrib.jobs.settlements import BUSY_LINGER_S, BUSY_TASKS, LINGER_S, Settlements
from corgi.wire.lookup_messages import LookUpKey, PublishFirst
from waiting import PATIENCE_S


@pytest.fixture
def backend(servers, name, patient_adapters):
    with celery_tasks.create(f"corgi://{servers}/{name[-60:].strip('-')}") as app:
        for task in ("creates the topic", "starts its index"):
            app.backend.mark_as_done(task, 0)
        yield app.backend
    jobs.close_clients()


@pytest.fixture
def costs(backend, monkeypatch):
    """Count the visits to the client's thread, the reads by key, and the writes that need no read."""
    counts, wait_for, ask = Counter(), jobs.ProcessClient.wait_for, Client.ask

    def visit(*arguments, **options):
        counts["visits"] += 1
        return wait_for(*arguments, **options)

    def request(core, message, *arguments, **options):
        if kind := {LookUpKey: "reads", PublishFirst: "first values"}.get(type(message)):
            counts[kind] += 1
        return ask(core, message, *arguments, **options)

    monkeypatch.setattr(jobs.ProcessClient, "wait_for", visit)
    monkeypatch.setattr(Client, "ask", request)
    return counts


@pytest.mark.long
def test_first_result_takes_one_request(backend, costs):
    backend.mark_as_done("task", 1)
    assert costs == {"visits": 1, "first values": 1}
    assert backend.get_task_meta("task", cache=False)["result"] == 1


@pytest.mark.long
def test_result_after_a_state_is_not_tried_as_the_first(backend, costs):
    backend.mark_as_started("task")
    backend.mark_as_done("task", 1)
    assert costs == {"visits": 3, "reads": 2}


@pytest.mark.long
def test_success_with_a_lost_reply_is_stored_once(backend, monkeypatch):
    async def lose_reply(*arguments):
        assert not await publish_first(*arguments)
        return {0}

    monkeypatch.setattr("corgi.contrib.jobs.results.publish_first", lose_reply)
    backend.mark_as_done("task", 1)
    seen = []
    backend.wait_for("task", on_message=seen.append)
    assert [meta["result"] for meta in seen] == [1]


@pytest.mark.long
def test_forgotten_task_gets_a_new_result(backend):
    for task, result in (("task", 1), ("other", 0)):
        backend.mark_as_done(task, result)
    backend.forget("task")
    backend.mark_as_done("task", 2)
    assert backend.get_task_meta("task", cache=False)["result"] == 2


@pytest.mark.long
@pytest.mark.parametrize("first", [states.STARTED, states.RETRY, states.FAILURE, states.SUCCESS])
@pytest.mark.parametrize("second", [states.FAILURE, states.SUCCESS])
def test_only_a_success_is_never_replaced(backend, first, second):
    for state, text in ((first, "first"), (second, "second")):
        backend.store_result("task", ValueError(text) if state in states.EXCEPTION_STATES else text, state)
        backend.mark_as_done(f"a task after the {text} state", 0)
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
    key, results = backend.get_key_for_task("task"), backend._results(ResultNotRead)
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


@pytest.mark.long
@pytest.mark.parametrize(("tasks", "acks_late", "is_sent"), [(1, True, True), (2, True, False), (1, False, False)])
def test_idle_worker_sends_a_late_acknowledgement_at_once(backend, monkeypatch, tasks, acks_late, is_sent):
    monkeypatch.setattr(Settlements, "_linger", lambda *_: None)
    with backend.app.connection() as connection, connection.SimpleQueue("tasks") as queue:
        for _ in range(tasks):
            queue.put("task")
        message, *_ = [queue.get(timeout=PATIENCE_S) for _ in range(tasks)]
        message.acks_late = acks_late
        message.ack()
        message.source.broker.call(lambda _: asyncio.sleep(0))
        assert message.arrival.lease.settled == is_sent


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
    return Settlements(lambda function, *arguments: function(*arguments), lambda: unstarted)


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
