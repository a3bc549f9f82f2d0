"""Celery on Corgi, with real worker processes."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest import mock
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import celery_tasks
import kombu
import pytest
from celery import Celery, chord, group
from celery.exceptions import ChordError, NotRegistered, TaskRevokedError, WorkerLostError
from celery_support import worker

import corgi
from corgi.contrib import jobs
from corgi.contrib.celery import records
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S, eventually_sync

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("patient_adapters")]

DAY_S = 86_400
UNUSUAL_OPTIONS = {
    "eta in a zone": lambda: {"eta": datetime.now(ZoneInfo("America/Lima"))},
    "eta before 1970": lambda: {"eta": datetime(1960, 1, 1, tzinfo=UTC)},
    "distant expiry": lambda: {"expires": 8_000 * DAY_S},
    "headers": lambda: {"headers": {"tenant": None, "ids": [1], "": "x"}},
    "long id": lambda: {"task_id": f"order/é {uuid4()}" * 20},
    "uuid as id": lambda: {"task_id": uuid4()},
    "compression": lambda: {"compression": "zlib"},
}


@pytest.fixture(scope="module", autouse=True)
def _close_clients(servers: str) -> Iterator[None]:
    yield
    jobs.close_clients()


@pytest.fixture(scope="module")
def app(servers: str) -> Iterator[Celery]:
    """An application with a prefork worker."""
    with celery_tasks.create(f"corgi://{servers}/shared") as shared, worker(shared, "prefork"):
        assert shared.tasks["add"].delay(1, 1).get(PATIENCE_S) == 2
        yield shared


@pytest.fixture
def idle(servers: str, name: str) -> Iterator[Celery]:
    """An application without a worker."""
    with celery_tasks.create(f"corgi://{servers}/{name[-60:].strip('-')}") as own:
        yield own


def outcome(servers: str, topic: str, task_id: str, kind: str) -> str:
    """Wait for an event of a task, and return its text from the task's trace."""
    with corgi.connect_sync(servers) as mq:
        for _ in mq.events(topic, start="earliest"):
            for trace in mq.trace(topic, header=("id", task_id)):
                for event in trace.events:
                    if event.kind == kind:
                        return event.text
    raise AssertionError("the events ended")


def finished_states(servers: str, topic: str, task_id: str) -> list[str]:
    with corgi.connect_sync(servers) as mq:
        finished = mq.jobs.finished(topic, group=jobs.GROUP).items
    return [job.state for job in finished if job.message.header("id") == task_id.encode()]


def test_cancelled_task_ends_its_chain_and_its_chord(app: Celery, servers: str) -> None:
    add, echo = app.tasks["add"], app.tasks["echo"]
    chained = (add.s(1, 1).set(countdown=3_600, task_id="chain-head") | add.s(1)).delay()
    header = [add.s(1, 1), add.s(2, 2).set(countdown=3_600, task_id="chord-part")]
    body = chord(header)(echo.s())
    with corgi.connect_sync(servers) as mq:
        for task_id in ("chain-head", "chord-part"):
            mq.jobs.cancel(task_id, group=jobs.GROUP, topic="shared.celery")
    eventually_sync(lambda: chained.state == "REVOKED" and body.state == "FAILURE")
    assert "cancelled" in str(body.result)


@pytest.mark.parametrize("form", ["naive", "protocol 1", "without deliver_at", "other producer"])
def test_eta_waits_in_the_cluster_until_it_is_run_now(app: Celery, servers: str, form: str) -> None:
    eta = datetime.now(UTC) + timedelta(days=40)
    with celery_tasks.create(app.conf.broker_url) as producer, pytest.MonkeyPatch.context() as patch:
        if form == "naive":
            eta = eta.replace(tzinfo=None)
        elif form == "protocol 1":
            producer.conf.task_protocol = 1
        elif form == "other producer":
            patch.setattr("corgi.contrib.celery.broker.TIMER", "unrelated")
        else:
            patch.setattr(records, "due_time", lambda _: None)
        task_id = producer.send_task("echo", [form], eta=eta).id
    state = "delayed" if form in ("naive", "other producer") else "waiting"
    result = app.AsyncResult(task_id)
    with corgi.connect_sync(servers) as mq:

        def waiting() -> list[corgi.Job]:
            listed = mq.jobs.list("shared.celery", group=jobs.GROUP, state=state).items
            return [job for job in listed if form.encode() in job.message.value]

        eventually_sync(lambda: waiting() or result.ready())
        [job] = waiting()
        mq.jobs.run_now(job.id, group=jobs.GROUP)
    assert result.get(PATIENCE_S) == form


@pytest.mark.smoke("celery")
def test_chains_groups_and_chords(app: Celery) -> None:
    add, echo, fail = (app.tasks[name] for name in ("add", "echo", "fail"))
    assert (add.s(1, 2) | add.s(3)).delay().get(PATIENCE_S) == 6
    assert group([add.s(n, n) for n in range(30)]).delay().get(PATIENCE_S) == list(range(0, 60, 2))
    assert chord([add.s(n, 0) for n in range(30)], echo.s()).delay().get(PATIENCE_S) == list(range(30))
    nested = chord([add.s(0, 1), add.s(1, 1) | group(add.s(1), add.s(2))], echo.s())
    assert nested.delay().get(PATIENCE_S) == [1, [3, 4]]
    with pytest.raises(ValueError, match="no stock"):
        chord([add.s(1, 1), fail.s("no stock")], echo.s()).delay().get(PATIENCE_S)
    with pytest.raises(ValueError, match="too early"):
        (fail.s("too early") | group(echo.s(), echo.s())).delay().get(PATIENCE_S)


def test_retries_report_each_state_and_are_traced(app: Celery, servers: str) -> None:
    states: list[str] = []
    result = app.tasks["flaky"].delay()
    assert result.get(PATIENCE_S, on_message=lambda meta: states.append(meta["status"])) == 2
    assert (states.count("PROGRESS"), states[-1]) == (3, "SUCCESS")
    assert outcome(servers, "shared.celery", result.id, "failed").startswith("KeyError: 'not yet'")
    eventually_sync(lambda: finished_states(servers, "shared.celery", result.id) == ["succeeded"])
    result.forget()
    assert result.state == "PENDING"


@pytest.mark.parametrize("task", ["fail", "fail_late", "unknown"])
def test_a_failure_is_traced_and_dead_lettered(app: Celery, servers: str, task: str) -> None:
    result = app.send_task(task, ["card declined"])
    with pytest.raises(NotRegistered if task == "unknown" else ValueError):
        result.get(PATIENCE_S)
    text = "NotRegistered: 'unknown'" if task == "unknown" else "ValueError: card declined"
    assert outcome(servers, "shared.celery", result.id, "dead") == text
    with corgi.connect_sync(servers) as mq:
        letters = [one for one in mq.replay("shared.celery.dead.workers") if one.header("id") == result.id.encode()]
    assert [letter.header("corgi-error") for letter in letters] == [text.encode()]
    assert (f"in {task}\n" in corgi.DeadLetter.of(letters[0]).traceback) == (task != "unknown")


def test_a_task_that_kills_its_pool_process_is_given_up(app: Celery, servers: str) -> None:
    result = app.tasks["crash"].delay()
    with pytest.raises(WorkerLostError, match="gave up after 2 attempts"):
        result.get(PATIENCE_S)
    assert "SIGKILL" in outcome(servers, "shared.celery", result.id, "dead")


def test_inspect_lists_delayed_tasks_and_events_arrive(app: Celery) -> None:
    delayed = app.tasks["add"].apply_async((4, 5), countdown=3600)
    [entry] = app.control.inspect(["one@test"], timeout=PATIENCE_S).scheduled()["one@test"]
    assert (entry["request"]["id"], entry["request"]["args"]) == (delayed.id, [4, 5])
    with app.connection() as connection:
        events: list[Any] = []
        receiver = app.events.Receiver(connection, handlers={"*": events.append}, routing_key="task.#")
        receiver.on_consume_ready = lambda *_, **__: app.tasks["echo"].delay("seen")
        for _ in receiver.consume(timeout=PATIENCE_S):
            if any(event.get("result") == "'seen'" for event in events):
                break


def test_priorities_expiry_and_revocation_without_a_running_worker(idle: Celery, servers: str) -> None:
    echo = idle.tasks["echo"]
    ranked = [echo.apply_async([priority], priority=str(priority)) for priority in (0, 9, 3)]
    expired, revoked = echo.apply_async([1], expires=0.001), echo.apply_async([2], countdown=1)
    revoked.revoke()
    revoked_with_pickle = echo.apply_async([3], countdown=1)
    idle.control.mailbox.serializer = "pickle"  # as with task_serializer="pickle"
    revoked_with_pickle.revoke()
    with worker(idle, "solo", 1):
        for result in (expired, revoked, revoked_with_pickle):
            with pytest.raises(TaskRevokedError):
                result.get(PATIENCE_S)
        assert [result.get(PATIENCE_S) for result in ranked] == [0, 9, 3]
        topic = f"{idle.conf.broker_url.rpartition('/')[2]}.celery"
        eventually_sync(lambda: finished_states(servers, topic, expired.id) == ["expired"])
        eventually_sync(lambda: finished_states(servers, topic, revoked.id) == ["cancelled"])
    assert [result.result for result in sorted(ranked, key=lambda result: result.date_done)] == [9, 3, 0]


def test_a_deduplication_id_publishes_once_and_a_key_is_stored(idle: Celery, servers: str) -> None:
    for _ in range(2):
        idle.tasks["echo"].apply_async([1], corgi_dedup_id="report-7", headers={"corgi_key": 42})
    with corgi.connect_sync(servers) as mq:
        topic = f"{idle.conf.broker_url.rpartition('/')[2]}.celery"
        assert [(message.key, message.header("task")) for message in mq.replay(topic)] == [(b"42", b"echo")]


@pytest.mark.parametrize("backend", [None, "rpc://"])
def test_a_call_waits_only_for_its_publish(idle: Celery, backend: str | None) -> None:
    with celery_tasks.create(idle.conf.broker_url, backend) as own:
        own.tasks["echo"].delay(1)  # declares the queue
        wait_for = jobs.ProcessClient.wait_for
        with mock.patch.object(jobs.ProcessClient, "wait_for", autospec=True, side_effect=wait_for) as calls:
            own.tasks["echo"].delay(2)
    assert calls.call_count == 1


def test_purge_includes_delayed_tasks(idle: Celery) -> None:
    idle.tasks["echo"].apply_async([1], unknown_option=object())
    idle.tasks["echo"].apply_async([2], countdown=3600)
    assert [idle.control.purge(), idle.control.purge()] == [2, 0]


@pytest.mark.parametrize("options", [{"priority": -1}, {"priority": "high"}, {"queue": "q" * 300}])
def test_invalid_options_fail_at_the_call(idle: Celery, options: dict[str, Any]) -> None:
    with pytest.raises(corgi.CorgiError, match=next(iter(options))) as raised:
        idle.tasks["echo"].apply_async([1], **options)
    assert isinstance(raised.value, kombu.exceptions.KombuError)


def test_other_pools_run_a_long_task_once_and_stop_gracefully(servers: str) -> None:
    session_s = 10

    def check(pool: str, backend: str | None) -> None:
        with (
            celery_tasks.create(f"corgi://{servers}/{pool}", backend, session_s) as own,
            worker(own, pool, 4) as process,
        ):
            slow = own.tasks["slow"].delay(session_s + 2)
            sums = [own.tasks["add"].delay(n, 1) for n in range(8)]
            assert [result.get(PATIENCE_S) for result in sums] == [*range(1, 9)]
            assert slow.get(PATIENCE_S) is False
            assert own.control.ping(["one@test"], timeout=PATIENCE_S) == [{"one@test": {"ok": "pong"}}]
            process.terminate()
            assert process.wait(PATIENCE_S) == 0
            assert own.control.purge() == 0

    with ThreadPoolExecutor(2) as threads:  # both spend most of their time waiting
        list(threads.map(check, ["threads", "gevent"], ["rpc://", None]))


def test_bindings_are_shared_between_processes(idle: Celery) -> None:
    queue = kombu.Queue("mail@eu", kombu.Exchange("orders", "topic"), "order.*.paid.#")
    with idle.connection() as connection:
        queue(connection).declare()
    jobs.close_clients()
    with idle.connection() as connection:
        for key in ("order.paid", "order.7.paid"):
            connection.Producer().publish(key, exchange="orders", routing_key=key)
        assert queue(connection).get(no_ack=True).payload == "order.7.paid"
        assert queue(connection).get() is None


def test_a_requeued_task_is_marked_as_redelivered(app: Celery) -> None:
    assert app.tasks["requeue"].delay().get(PATIENCE_S) == "redelivered"


async def test_a_user_with_the_documented_roles_runs_tasks_and_keeps_its_password(tmp_path: Path) -> None:
    def use(url: str) -> None:
        with celery_tasks.create(url) as own, worker(own, "threads"):
            add = own.tasks["add"]
            assert chord([add.s(1, 1).set(countdown=0.1)], own.tasks["echo"].s()).delay().get(PATIENCE_S) == [2]
            with pytest.raises(ValueError, match="declined"):
                own.tasks["fail_late"].delay("declined").get(PATIENCE_S)
            with corgi.connect_sync(url) as mq:  # the result is stored before the dead letter
                eventually_sync(lambda: mq.queues.stats("celery.celery", group=jobs.GROUP).dead)
            add.apply_async((1, 1), countdown=3600).revoke()
            inspect = own.control.inspect(["one@test"], timeout=PATIENCE_S)
            assert len(inspect.scheduled()["one@test"]) == 1
            assert "hunter2" not in repr([inspect.stats(), inspect.conf(), inspect.report()])
            assert own.control.purge() == 1
        jobs.close_clients()

    async with (
        Broker(tmp_path, admin_password="secret") as broker,
        corgi.connect(broker.servers, user="admin", password="secret") as admin,
    ):
        topics = ["celery.*", "celery-*"]
        await admin.users.add("shop", password="hunter2", publish=topics, consume=topics, groups="workers")
        await asyncio.to_thread(use, f"corgi://shop:hunter2@{broker.servers}")
        assert [letter.header("task") async for letter in admin.replay("celery.celery.dead.workers")] == [b"fail_late"]


@pytest.mark.parametrize("option", UNUSUAL_OPTIONS)
def test_task_with_an_unusual_option_runs(app: Celery, option: str) -> None:
    value = [Decimal("1.10"), UUID(int=1), datetime(2030, 1, 1, tzinfo=UTC), b"\xff", 2**70]
    assert app.tasks["echo"].apply_async([value], **UNUSUAL_OPTIONS[option]()).get(PATIENCE_S) == value


def test_countdown_may_exceed_two_years(idle: Celery) -> None:
    assert idle.tasks["echo"].apply_async([1], countdown=800 * DAY_S).state == "PENDING"
    assert idle.control.purge() == 1


def test_chords_with_unusual_members(app: Celery) -> None:
    add, echo, fail = (app.tasks[name] for name in ("add", "echo", "fail"))
    assert chord([], echo.s()).delay().get(PATIENCE_S) == []
    assert chord([echo.s(1).set(ignore_result=True), echo.s(2)], echo.s()).delay().get(PATIENCE_S) == [1, 2]
    spread = app.tasks["spread"]
    assert chord([spread.s(2), spread.s(0), spread.s(1)], echo.s()).delay().get(PATIENCE_S) == [[0, 1], [], [0]]
    with pytest.raises((ChordError, ValueError), match="no stock"):
        chord([fail.s("no stock") | echo.s(), add.s(1, 1)], echo.s()).delay().get(PATIENCE_S)
    with pytest.raises((ChordError, TaskRevokedError), match="expired"):
        chord([echo.s(1).set(countdown=0.05, expires=0.01), echo.s(2)], echo.s()).delay().get(PATIENCE_S)


def test_terminated_task_is_revoked_and_not_redelivered(app: Celery, servers: str, tmp_path: Path) -> None:
    (tmp_path / "hold").touch()
    result = app.tasks["note_late"].delay(str(tmp_path), "started")
    eventually_sync(lambda: (tmp_path / "starts").exists() and (tmp_path / "starts").read_text())
    result.revoke(terminate=True)
    with pytest.raises(TaskRevokedError):
        result.get(PATIENCE_S)
    eventually_sync(lambda: finished_states(servers, "shared.celery", result.id))
    assert (tmp_path / "starts").read_text() == "started\n"


def test_worker_leaves_and_joins_a_queue_on_command(app: Celery) -> None:
    def command(name: str) -> None:
        assert getattr(app.control, name)("steered", destination=["one@test"], reply=True, timeout=PATIENCE_S)

    echo = app.tasks["echo"]
    command("add_consumer")
    assert echo.apply_async([1], queue="steered").get(PATIENCE_S) == 1
    command("cancel_consumer")
    assert echo.delay(2).get(PATIENCE_S) == 2
    waiting = echo.apply_async([3], queue="steered")
    assert (echo.delay(4).get(PATIENCE_S), waiting.state) == (4, "PENDING")
    command("add_consumer")
    assert waiting.get(PATIENCE_S) == 3
    command("cancel_consumer")
