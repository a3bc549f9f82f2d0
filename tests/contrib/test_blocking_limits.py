"""Every public blocking call of the SDK and the adapters: with a stuck thread, after a fork, and in its own thread.

The callers wait in virtual time, so the limits are measured exactly, and a row takes milliseconds.
"""

import inspect
import math
import os
import pkgutil
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import celery
import django.conf
import dramatiq
import pytest
import sqlalchemy as sa
from tools import forwarders

import corgi
from corgi import CorgiError
from corgi.client.blocking import calls
from corgi.client.blocking.loop_thread import LoopThread
from corgi.contrib import jobs
from corgi.contrib.dramatiq import CorgiBackend as DramatiqBackend
from corgi.contrib.dramatiq import CorgiBroker
from corgi.contrib.jobs import process_client
from corgi.contrib.sqlalchemy import Outbox, StoredOutbox, outbox_table, stored_outbox_table
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

REQUEST_S, PUBLISH_S, CONNECT_S, GIVEN_S = 200, 400, 600, 800
CELERY_REQUEST_S = PATIENCE_S  # `patient_adapters` has them wait this long for a node
OUTBOX_CLOSE_S = 5
KOMBU_CLOSE_S = 10
TIMEOUTS = {"request_timeout": REQUEST_S, "publish_timeout": PUBLISH_S, "connect_timeout": CONNECT_S}
TOPIC = "limits"


class Row(NamedTuple):
    """A call, named OBJECT.METHOD after an entry of the ``objects`` fixture, and the limit that the manual states.

    Attributes:
        limit_s: 0 if the call never waits for the client's thread.
        arguments: By name. Other required parameters get a placeholder.
        call: Replaces the plain call of the method.
        is_quiet: Whether the call raises nothing if its client is inherited, or is called in its own thread.
    """

    name: str
    limit_s: float
    arguments: dict[str, Any]
    call: Callable[[Any], object] | None
    is_quiet: bool


def rows(
    limit_s: float, names: str, call: Callable[[Any], object] | None = None, *, is_quiet: bool = False, **arguments: Any
) -> list[Row]:
    """Return a row for each word. A word without a dot is another method of the previous object."""
    found = []
    owner = ""
    for word in names.split():
        prefix, _, method = word.rpartition(".")
        owner = prefix or owner
        found.append(Row(f"{owner}.{method}", limit_s, arguments, call, is_quiet or limit_s == 0))
    return found


def enter(block: AbstractContextManager[object]) -> None:
    with block:
        pass


def in_transaction(outbox: Any) -> None:
    with outbox._engine.begin() as connection:
        outbox.publish(connection, TOPIC, b"x")


def submit_in_transaction(outbox: Any) -> None:
    with outbox._engine.begin() as connection:
        outbox.submit(connection, TOPIC, b"x")


def celery_delay(app: celery.Celery) -> None:
    app.send_task("task", retry=False)


def add_to_django_outbox(outbox: Any) -> None:
    outbox.add(mock.AsyncMock(return_value=[]), mock.AsyncMock(), bool)


def without_django_database(outbox: Any) -> AbstractContextManager[object]:
    """Let an insert succeed, and run the callbacks of its commit."""
    transaction = mock.MagicMock(on_commit=lambda callback, using: callback())
    return mock.patch.multiple(
        type(outbox).__module__, apps=mock.Mock(), connections=mock.MagicMock(), transaction=transaction
    )


def add_to_django_stored_outbox(outbox: Any) -> None:
    with without_django_database(outbox):
        outbox.add({}, {}, bool)


def submit_to_django_stored_outbox(outbox: Any) -> None:
    with without_django_database(outbox):
        outbox.submit(SimpleNamespace(alias="default"), TOPIC, b"x")


def kombu_publish(channel: Any) -> None:
    channel.basic_publish(channel.prepare_message(b"x"), routing_key=TOPIC)


MESSAGE = dramatiq.Message(queue_name="default", actor_name="actor", args=(), kwargs={}, options={})
DJANGO_TASK = SimpleNamespace(queue_name="default", run_after=None, priority=0, module_path="a.b", takes_context=False)
TABLE = [
    # The synchronous client
    *rows(CONNECT_S, "sync.connect", lambda connect: connect()),
    *rows(PUBLISH_S, "Corgi.publish submit Topic.publish JobTopic.submit"),
    *rows(GIVEN_S, "Corgi.publish submit request Topic.publish JobTopic.submit request", timeout=GIVEN_S),
    *rows(GIVEN_S, "SubmittedJob.result follow JobBatch.result results follow", timeout=f"{GIVEN_S}s"),
    *rows(math.inf, "SubmittedJob.result follow JobBatch.result results follow", timeout=None),
    *rows(PUBLISH_S, "Corgi.publish_many submit_batch Topic.publish_many JobTopic.submit_batch", items=iter([])),
    *rows(PUBLISH_S, "Corgi.publish_nowait flush ready prepare settle close Topic.publish_nowait"),
    *rows(PUBLISH_S, "Pending.result Prepared.commit rollback"),
    *rows(GIVEN_S, "Corgi.atomic", lambda mq: enter(mq.atomic(timeout=GIVEN_S))),
    *rows(GIVEN_S, "Atomic.__enter__ __exit__", kind=None, error=None, trace=None),
    *rows(REQUEST_S, "Corgi.get history Topic.get"),
    *rows(GIVEN_S, "Corgi.get history Topic.get Leases.receive", wait=GIVEN_S),
    *rows(GIVEN_S, "Topics.create alter delete trim", timeout=GIVEN_S),
    *rows(GIVEN_S, "Groups.list idle describe reset delete", timeout=GIVEN_S),
    *rows(GIVEN_S, "Groups.set_filter remove_filter get_filter filters", timeout=GIVEN_S),
    *rows(REQUEST_S, "Corgi.whoami mirrors trace trace_page search lateness status health raise_level transactions"),
    *rows(REQUEST_S, "Corgi.subscribe queue receiver replay replay_batches job named batch"),
    *rows(REQUEST_S, "Corgi.events", follow=False, topic=TOPIC),
    *rows(REQUEST_S, "Corgi.answer", lambda mq: enter(mq.answer("producer", bool))),
    *rows(REQUEST_S, "Corgi.connection_error", lambda mq: mq.connection_error),
    *rows(REQUEST_S, "Topic.subscribe queue receiver replay returning JobTopic.job named batch"),
    *rows(REQUEST_S, "SubmittedJob.status cancel JobBatch.status cancel cancel_jobs"),
    *rows(REQUEST_S, "SubmittedJob.send JobBatch.send", name="approval", value=True),
    *rows(REQUEST_S, "DeadLetters.unresolved page backlog drop replay retry"),
    *rows(REQUEST_S, "Topics.list describe offsets offset_totals fetch read free_dedup_id nodes Groups.oldest"),
    *rows(GIVEN_S, "Topics.sizes", timeout=GIVEN_S),
    *rows(REQUEST_S, "Queues.workers Jobs.finished Groups.create"),
    *rows(REQUEST_S, "Queues.list top describe peek stats pause resume configure controls purge_all purge reopen page"),
    *rows(REQUEST_S, "Jobs.list cancel cancel_all run_now run_all_now Leases.settle extend"),
    *rows(REQUEST_S, "Timers.list page cancel fire fire_all Timer.cancel Schedules.put get list delete fire"),
    *rows(REQUEST_S, "Nodes.list plan safe_to_stop stop_checks set_replicas groups set_groups settings configure"),
    *rows(REQUEST_S, "Nodes.pause resume invite replace drain remove tls Tokens.create list revoke"),
    *rows(REQUEST_S, "Users.drop_old_password Tokens.confirm"),
    *rows(REQUEST_S, "Users.add remove grant revoke set_password lock_out unlock set_quota describe list"),
    *rows(REQUEST_S, "Users.import_file_users denials audit audit_page"),
    *rows(REQUEST_S, "Subscription.statistics close GroupSubscription.seek pause resume statistics close"),
    *rows(REQUEST_S, "QueueReader.close Receiver.set_prefetch drain set_topics Batch.ack"),
    *rows(REQUEST_S, "Delivered.ack retry postpone reject extend progress"),
    *rows(REQUEST_S, "Receiver.close", is_quiet=True),
    *rows(math.inf, "Corgi.run run_batches events Topic.run run_batches JobTopic.run"),
    *rows(math.inf, "Subscription.ready batches __next__ GroupSubscription.ready batches __next__"),
    *rows(math.inf, "QueueReader.ready __next__ Receiver.ready"),
    *rows(0, "Corgi.dead_letters Receiver.fileno"),
    *rows(0, "Corgi.topic", type_=int),
    *rows(0, "Topic.result", value=1),
    *rows(0, "Topic.decoded", lambda topic: topic.decoded(topic.result(1))),
    # The outboxes
    *rows(REQUEST_S, "Outbox.start"),
    *rows(REQUEST_S, "Outbox.publish", in_transaction),
    *rows(0, "StoredOutbox.publish", in_transaction),
    *rows(0, "StoredOutbox.submit", submit_in_transaction),
    *rows(0, "StoredOutbox.start status"),
    *rows(OUTBOX_CLOSE_S, "Outbox.close StoredOutbox.close", is_quiet=True),
    *rows(REQUEST_S, "DjangoOutbox.add", add_to_django_outbox),
    *rows(PUBLISH_S, "DjangoOutbox._send", is_quiet=True, message_ids=["a"]),  # runs at the commit
    *rows(0, "DjangoStoredOutbox.add", add_to_django_stored_outbox),
    *rows(0, "DjangoStoredOutbox.submit", submit_to_django_stored_outbox),
    *rows(0, "DjangoStoredOutbox.relay"),
    # The task frameworks
    *rows(PUBLISH_S, "celery.delay", celery_delay),
    *rows(GIVEN_S, "celery.get", lambda app: app.AsyncResult("a").get(timeout=GIVEN_S)),
    *rows(math.inf, "celery.get", lambda app: app.AsyncResult("a").get()),
    *rows(CONNECT_S, "celery.connect", lambda app: app.connection().transport.establish_connection()),
    *rows(PUBLISH_S, "Channel.basic_publish", kombu_publish),
    *rows(CELERY_REQUEST_S, "Channel.exchange_declare exchange_delete get_bindings", exchange="exchange"),
    *rows(CELERY_REQUEST_S, "Channel.queue_declare queue_bind queue_unbind", queue=TOPIC, exchange="exchange"),
    *rows(CELERY_REQUEST_S, "Channel.queue_purge queue_delete basic_get basic_consume basic_cancel"),
    *rows(0, "Channel.basic_qos basic_ack basic_reject basic_recover drain deliver_one has_topic"),
    *rows(0, "Channel.prepare_message message_to_python after_reply_message_received"),
    *rows(0, "Channel.prepare_queue_arguments", arguments={}),
    *rows(KOMBU_CLOSE_S, "Channel.close", is_quiet=True),
    *rows(GIVEN_S, "CeleryBackend.wait_for get_many", timeout=GIVEN_S),
    *rows(GIVEN_S, "CeleryBackend.wait_for_pending", timeout=GIVEN_S, result=SimpleNamespace(id="a")),
    *rows(GIVEN_S, "CeleryBackend.iter_native", lambda backend: celery_group(backend.app).join_native(GIVEN_S)),
    *rows(CELERY_REQUEST_S, "CeleryBackend.get mget mark_as_retry delete"),
    *rows(PUBLISH_S, "CeleryBackend.set store_result mark_as_done set_chord_size add_to_chord"),
    *rows(PUBLISH_S, "CeleryBackend.apply_chord", lambda backend: apply_nested_chord(backend)),  # noqa: PLW0108
    *rows(
        PUBLISH_S, "CeleryBackend.on_chord_part_return", request=SimpleNamespace(group="g", id="a", group_index=0)
    ),
    *rows(0, "CeleryBackend.as_uri exception_safe_to_retry"),
    *rows(PUBLISH_S, "DramatiqBroker.enqueue", message=MESSAGE),
    *rows(REQUEST_S, "DramatiqBroker.flush flush_all join", queue_name="default"),
    *rows(GIVEN_S, "DramatiqBroker.join", queue_name="default", timeout=GIVEN_S * 1000),
    *rows(0, "DramatiqBroker.declare_queue", queue_name="default"),
    *rows(0, "DramatiqBroker.get_declared_queues"),
    *rows(0, "DramatiqBroker.add_middleware", middleware=dramatiq.Middleware()),
    *rows(REQUEST_S, "DramatiqBackend.get_result", message=MESSAGE),
    *rows(GIVEN_S, "DramatiqBackend.get_result", message=MESSAGE, block=True, timeout=GIVEN_S * 1000),
    *rows(PUBLISH_S, "DramatiqBackend.store_result", message=MESSAGE, ttl=1000),
    *rows(PUBLISH_S, "DramatiqBackend.store_exception", message=MESSAGE, exception=ValueError(), ttl=1000),
    *rows(PUBLISH_S, "DjangoBackend.enqueue", task=DJANGO_TASK, args=[], kwargs={}),
    *rows(PUBLISH_S, "DjangoBackend.save", record={"id": "a"}),
    *rows(REQUEST_S, "DjangoBackend.get_result load"),
    *rows(0, "DjangoBackend.client"),
]  # fmt: skip
# These wait for no answer of the client's thread, but for a message, with a timeout in the caller's thread.
TESTED_BELOW = {"Receiver.receive", "Receiver.__next__"}
WORKERS_ONLY = {"DramatiqBroker.consume", "DramatiqBroker.emit_before", "DramatiqBroker.emit_after"}
WORKERS_ONLY |= {"Channel.start", "Channel.settle", "Channel.forget", "Channel.acknowledge", "Channel.await_finished"}
WORKERS_ONLY |= {"CeleryBackend.may_defer_to", "CeleryBackend.result_of"}
DATABASE_ONLY = {"DjangoStoredOutbox.status", "DjangoStoredOutbox.confirm", "DjangoBackend.check"}
GIVE_UP_QUIETLY = {"Outbox.close", "StoredOutbox.close", "DjangoOutbox._send", "Channel.close"}
RECONNECTING = ("sync.", "celery.", "Celery", "Channel", "Dramatiq", "Django")  # a forked child gets a new client


def celery_group(app: celery.Celery) -> Any:
    return app.GroupResult("group", [app.AsyncResult("a"), app.AsyncResult("b")])


def apply_nested_chord(backend: Any) -> None:
    backend.apply_chord(("header", [celery_group(backend.app)]), None)


class WaitsWithoutLimit(BaseException):
    """Ends a wait that has no timeout."""


class VirtualWaits:
    """The clock and the waiter of the test's calls. A wait returns at once, and advances the clock."""

    def __init__(self) -> None:
        self.now_s = 0.0

    def wait(self, timeout_s: float | None) -> bool:
        if timeout_s is None:
            self.now_s = math.inf
            raise WaitsWithoutLimit
        self.now_s += max(timeout_s, 1e-6)
        return False


@contextmanager
def virtual_waits() -> Iterator[VirtualWaits]:
    """Make the calling thread wait in virtual time."""
    waits = VirtualWaits()
    caller, real_wait = threading.current_thread(), calls.ThreadWaiter.wait

    def wait(waiter: calls.ThreadWaiter, timeout_s: float | None) -> bool:
        return waits.wait(timeout_s) if threading.current_thread() is caller else real_wait(waiter, timeout_s)

    with (
        mock.patch.object(calls.ThreadWaiter, "wait", wait),
        mock.patch.object(calls, "time", SimpleNamespace(monotonic=lambda: waits.now_s)),
    ):
        yield waits


def sdk_objects(mq: corgi.sync.Corgi, topic: str) -> dict[str, Any]:
    mq.topics.create(topic, queues=True, keyless=True, results="1h")
    mq.topics.create(f"{topic}-log")
    mq.publish(f"{topic}-log", b"x")
    members = mq.subscribe(f"{topic}-log", group="g", start="earliest")
    batch = next(members.batches())
    found = [
        *[getattr(mq, name) for name in forwarders.client_attributes()],
        mq,
        members,
        batch,
        mq.topic(topic, int),
        mq.topic(topic, int).returning(int),
        mq.submit(topic, b"1"),
        mq.submit_batch(topic, [b"1"]),
        mq.dead_letters(topic, group="g"),
        mq.subscribe(f"{topic}-log"),
        mq.queue(topic, "key", group="reader"),
        mq.receiver(topic, group="receiver"),
        mq.atomic(timeout=GIVEN_S),
        mq.prepare(topic, b"1", producer="p", check_after="1h"),
        mq.publish(topic, b"1", delay="1h"),
        corgi.sync.Pending(mq._thread, SimpleNamespace(done=False)),  # type: ignore[arg-type]
    ]
    return {type(one).__name__: one for one in found} | {"Delivered": batch[0]}


def outbox_objects(mq: corgi.sync.Corgi, servers: str, engine: sa.Engine) -> dict[str, Any]:
    metadata = sa.MetaData()
    outbox = Outbox(mq, engine, outbox_table(metadata), producer="outbox")
    stored = StoredOutbox(engine, stored_outbox_table(metadata), producer=f"stored-{id(engine)}", servers=servers)
    metadata.create_all(engine)
    outbox.start()
    stored.start()
    return {"Outbox": outbox, "StoredOutbox": stored}


def framework_objects(servers: str, stack: ExitStack) -> dict[str, Any]:
    settings = django.conf.UserSettingsHolder(django.conf.global_settings)
    stack.enter_context(mock.patch.object(django.conf.settings, "_wrapped", settings))
    kind = pkgutil.resolve_name("corgi.contrib.django.backend.CorgiBackend")
    django_backend = kind("default", {"OPTIONS": {"URL": servers, "CONNECT": TIMEOUTS}})
    django_backend.validate_task = bool
    app = stack.enter_context(
        celery.Celery(broker=f"corgi://{servers}", backend=f"corgi://{servers}", set_as_current=False)
    )
    app.conf.broker_connection_timeout = CONNECT_S
    app.conf.broker_transport_options = app.conf.result_backend_transport_options = {"publish_timeout": PUBLISH_S}
    broker = CorgiBroker(servers, middleware=[], **TIMEOUTS)
    broker.declare_queue("default")
    channel = stack.enter_context(app.connection()).channel()
    channel.basic_consume("consumed", False, bool, consumer_tag=TOPIC)
    celery_delay(app)
    django_backend.client()
    return {
        "celery": app,
        "Channel": channel,
        "CeleryBackend": app.backend,
        "DramatiqBroker": broker,
        "DramatiqBackend": DramatiqBackend(servers, **TIMEOUTS),
        "DjangoBackend": django_backend,
    }


def django_outbox_objects(backend: Any, stored: StoredOutbox) -> dict[str, Any]:
    """Return Django's outboxes without a Django database. The stored one relays the table of ``stored``."""
    outbox = pkgutil.resolve_name("corgi.contrib.django.outbox.enqueuing.Outbox")(backend.client, "default", "django")
    outbox.statements = mock.Mock()
    kind = pkgutil.resolve_name("corgi.contrib.django.stored_outbox.outbox.StoredOutbox")
    django_stored = kind(backend.client, "default", stored._table.producer, backend._results, relays=True)
    django_stored._begin = stored._relay._begin
    return {"DjangoOutbox": outbox, "DjangoStoredOutbox": django_stored}


@pytest.fixture
def objects(servers, tmp_path, patient_adapters, request) -> Iterator[dict[str, Any]]:
    with ExitStack() as stack:
        engine = sa.create_engine(f"sqlite:///{tmp_path}/outbox.db")
        stack.callback(engine.dispose)
        stack.callback(jobs.close_clients)
        mq = corgi.connect_sync(servers, **TIMEOUTS)
        stack.callback(mq._thread.close)
        mq.topics.create(TOPIC, exist_ok=True)
        found = sdk_objects(mq, request.node.name) | outbox_objects(mq, servers, engine)
        stack.callback(found["StoredOutbox"]._relay._client.close)
        stack.callback(found["Outbox"].close)
        found |= framework_objects(servers, stack)
        found |= django_outbox_objects(found["DjangoBackend"], found["StoredOutbox"])
        yield found | {"sync": lambda: corgi.connect_sync(servers, **TIMEOUTS)}


def perform(row: Row, objects: dict[str, Any]) -> BaseException | None:
    """Make a row's call, and return its error."""
    owner, name = row.name.split(".")
    try:
        if row.call is not None:
            row.call(objects[owner])
        else:
            method = getattr(objects[owner], name)
            if inspect.isgenerator(result := method(**arguments_for(method, row))):
                next(result)
    except (Exception, WaitsWithoutLimit) as error:  # noqa: BLE001 - the tests inspect it
        return error
    return None


def arguments_for(method: Callable[..., object], row: Row) -> dict[str, Any]:
    parameters = inspect.signature(method).parameters
    takes_any = any(one.kind is one.VAR_KEYWORD for one in parameters.values())
    named = [one for one in parameters.values() if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)]
    placeholders = {one.name: TOPIC for one in named if one.default is one.empty}
    return placeholders | {name: value for name, value in row.arguments.items() if takes_any or name in parameters}


def causes(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def codes(error: BaseException | None) -> set[str]:
    return {cause.code for cause in causes(error) if isinstance(cause, CorgiError)}


def loops_of(objects: dict[str, Any]) -> dict[str, Any]:
    """Return the event loop behind each object."""
    celery_loop = objects["CeleryBackend"]._cluster.client._loop
    others = {
        **dict.fromkeys(("celery", "CeleryBackend"), celery_loop),
        "Channel": objects["Channel"].connection.broker.client._loop,
        "StoredOutbox": objects["StoredOutbox"]._relay._client._loop,
        "DramatiqBroker": objects["DramatiqBroker"]._client()._loop,
        "DramatiqBackend": objects["DramatiqBackend"]._client()._loop,
        **{name: objects["DjangoBackend"].client()._loop for name in objects if name.startswith("Django")},
    }
    return {name: others.get(name, objects["Corgi"]._thread.loop) for name in objects}


@contextmanager
def stuck(loops: set[Any]) -> Iterator[None]:
    """Block the threads of event loops, and that of any new synchronous client."""
    resume = threading.Event()
    run = LoopThread._run

    def run_late(self: LoopThread) -> None:
        resume.wait(PATIENCE_S)
        run(self)

    for loop in loops:
        loop.call_soon_threadsafe(resume.wait, PATIENCE_S)
    try:
        with mock.patch.object(LoopThread, "_run", run_late):
            yield
    finally:
        resume.set()


def test_every_public_call_has_a_row(objects) -> None:
    twins = {twin.synchronous.rpartition(".")[2] for twin in forwarders.twins()}
    assert twins <= objects.keys()
    public = set()
    for owner in objects.keys() - {"sync", "celery"}:
        for name, member in inspect.getmembers(type(objects[owner]), inspect.isfunction):
            is_inherited_message_method = owner == "Delivered" and hasattr(corgi.Message, name)
            is_public = not name.startswith("_") or name == "__next__"
            if is_public and member.__module__.startswith("corgi.") and not is_inherited_message_method:
                public.add(f"{owner}.{name}")
    assert public - {row.name for row in TABLE} == TESTED_BELOW | WORKERS_ONLY | DATABASE_ONLY


def test_calls_end_at_their_limits_while_the_thread_is_stuck(objects) -> None:
    wrong = {}
    with stuck(set(loops_of(objects).values())):
        for row in TABLE:
            with virtual_waits() as waits:
                error = perform(row, objects)
            # The frameworks' deadlines also count the real time of the call.
            is_on_time = 0.75 * row.limit_s <= waits.now_s <= row.limit_s + 1
            is_in_doubt = any("may have been stored" in str(cause) for cause in causes(error))
            must_raise = 0 < row.limit_s < math.inf and row.name not in GIVE_UP_QUIETLY
            if not is_on_time or must_raise != (is_in_doubt and "timeout" in codes(error)):
                wrong[row.name] = (waits.now_s, row.limit_s, error)
    assert wrong == {}


def test_inherited_clients_raise_closed(objects) -> None:
    wrong = {}
    with mock.patch.object(os, "getpid", return_value=os.getpid() + 1):
        for row in [row for row in TABLE if not row.name.startswith(RECONNECTING)]:
            with virtual_waits() as waits:
                error = perform(row, objects)
            if waits.now_s or codes(error) != (set() if row.is_quiet else {"closed"}):
                wrong[row.name] = (waits.now_s, error)
    assert wrong == {}


def test_adapters_connect_again_after_a_fork_without_hooks(objects) -> None:
    owners = ("celery", "DramatiqBroker", "DjangoBackend")
    sends = [row for row in TABLE if row.name.startswith(owners) and row.name.endswith((".delay", ".enqueue"))]
    inherited = list(process_client._clients.values())
    with (
        stuck({client._loop for client in inherited}),
        mock.patch.object(os, "getpid", return_value=os.getpid() + 1),
        mock.patch.object(process_client, "_inherited", []) as kept,
    ):
        assert [perform(row, objects) for row in sends] == [None] * len(owners)
        jobs.close_clients()
    assert set(kept) == set(inherited)
    for client in inherited:
        assert not client.closed
        client.close()


def test_calls_from_the_clients_own_thread_are_refused(objects) -> None:
    loops = loops_of(objects)
    wrong = {}

    def check(row: Row, done: threading.Event) -> None:
        with virtual_waits() as waits:
            error = perform(row, objects)
        if waits.now_s or not (row.is_quiet or "own event loop thread" in str(error)):
            wrong[row.name] = (waits.now_s, error)
        done.set()

    for row in TABLE:
        if row.name not in ("sync.connect", "StoredOutbox.close"):  # the application's code never runs in these threads
            done = threading.Event()
            loops[row.name.split(".")[0]].call_soon_threadsafe(check, row, done)
            assert done.wait(PATIENCE_S), row.name
    assert wrong == {}


def test_receivers_wait_without_the_clients_thread(objects) -> None:
    receiver, thread = objects["Receiver"], objects["Corgi"]._thread
    [message] = receiver.receive()
    receiver.drain()
    with stuck({thread.loop}):
        assert receiver.receive(timeout=0.001) == []
        settlement = message.ack()
        with pytest.raises(CorgiError, match=r"\[timeout\]"):
            settlement.result(0.001)
        with mock.patch.object(os, "getpid", return_value=os.getpid() + 1):
            for call in (receiver.receive, receiver.__next__, lambda: settlement.result(PATIENCE_S)):
                with pytest.raises(CorgiError, match="parent process"):
                    call()
    with pytest.raises(CorgiError, match="own event loop thread"):
        thread.call_sync(receiver.receive)
    for lock in (receiver._pump.inbox._changed, receiver._pump._calls_lock, message._lease.message.held._starting):
        with lock:  # as if a signal had interrupted its holder
            assert lock.acquire(blocking=False)
            lock.release()
