"""A blocking publish in the caller's thread: its cost, and its handover to the event loop at every point (ADR 86)."""

import os
import signal
import socket
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.client.direct_path import count_direct, warm_up

import corgi
from corgi.client.core import sender
from corgi.client.core.tickets import Ticket
from corgi.client.publish import direct as direct_module
from corgi.client.transport import direct_lines
from corgi.client.transport.direct_line import DirectLine
from corgi.wire.client_session import CallerSession
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long


class Scene:
    """A blocking client that publishes directly to a topic of one partition."""

    def __init__(self, mq, topic, direct):
        self.mq = mq
        self.topic = topic
        self.direct = direct
        self.lines = mq._mq._direct._lines

    def publish(self, value, **options):
        return self.mq.publish(self.topic, value, key="key", **options)

    def warm_up(self):
        warm_up(lambda: self.publish(b"warm"), self.direct)

    def stored(self):
        return [message.value for message in self.mq.replay(self.topic) if message.value != b"warm"]


@pytest.fixture
def scene(servers, name, monkeypatch):
    monkeypatch.setattr(direct_lines, "WAIT_SHARE", 4 * PATIENCE_S)  # a slow machine must not cause a handover
    with corgi.connect_sync(servers, publish_timeout=2 * PATIENCE_S) as mq:
        mq.topics.create(name, partitions=1)
        scene = Scene(mq, name, count_direct(monkeypatch))
        scene.warm_up()
        yield scene


def once(monkeypatch, owner, method, replacement):
    """Have the next call of a method run ``replacement(original)``."""
    original = getattr(owner, method)

    def call(*arguments):
        monkeypatch.setattr(owner, method, original)
        return replacement(lambda: original(*arguments))

    monkeypatch.setattr(owner, method, call)


def test_publish_needs_no_other_thread_and_two_socket_calls(scene, monkeypatch):
    calls = Counter()

    def counted(owner, method):
        original = getattr(owner, method)

        def call(*arguments):
            calls[method] += threading.current_thread() is threading.main_thread()
            return original(*arguments)

        monkeypatch.setattr(owner, method, call)

    counted(scene.mq._thread.loop, "call_soon_threadsafe")
    counted(socket.socket, "sendall")
    counted(socket.socket, "recv_into")
    receipts = [scene.publish(b"%d" % number, headers={"name": "value"}) for number in range(50)]
    assert +calls == {"sendall": 50, "recv_into": 50}
    messages = list(scene.mq.replay(scene.topic))[-50:]
    assert [(one.partition, one.offset) for one in receipts] == [(one.partition, one.offset) for one in messages]
    assert {(one.key, one.header("name")) for one in messages} == {(b"key", b"value")}


def test_order_is_kept_beside_publish_nowait(scene):
    for number in range(300):
        if number % 5 in (1, 2):
            scene.mq.publish_nowait(scene.topic, b"%d" % number, key="key")
        else:
            scene.publish(b"%d" % number)
    assert scene.stored() == [b"%d" % number for number in range(300)]
    assert scene.direct


@pytest.mark.parametrize("is_before", [True, False], ids=["before", "after"])
@pytest.mark.parametrize(("owner", "method"), [(Ticket, "begin"), (DirectLine, "exchange")])
def test_ticket_is_recalled_at_each_point(scene, monkeypatch, owner, method, is_before):
    pending = []

    def interleaved(original):
        result = None if is_before else original()
        pending.append(scene.mq.publish_nowait(scene.topic, b"other", key="key"))
        return original() if is_before else result

    once(monkeypatch, owner, method, interleaved)
    receipt = scene.publish(b"own")
    assert abs(pending[0].result().offset - receipt.offset) == 1
    scene.warm_up()
    scene.publish(b"last")
    stored = scene.stored()
    assert (sorted(stored[:2]), stored[2:]) == ([b"other", b"own"], [b"last"])


@pytest.mark.parametrize("is_stored", [False, True])
def test_lost_line_stores_the_message_once(scene, monkeypatch, is_stored):
    def lose(original):
        [line] = scene.lines._open.values()
        if is_stored:
            original()
            line.answer = corgi.CorgiError("outcome-unknown")
        line.retire()
        return line.answer if is_stored else original()

    once(monkeypatch, DirectLine, "exchange", lose)
    receipt = scene.publish(b"first")
    assert scene.publish(b"second").offset == receipt.offset + 1
    scene.warm_up()
    assert scene.stored() == [b"first", b"second"]


def test_slow_answer_is_awaited_and_not_requested_again(scene, monkeypatch):
    monkeypatch.setattr(direct_module, "DIRECT_PATIENCE_S", PATIENCE_S)
    monkeypatch.setattr(sender, "DIRECT_PATIENCE_S", PATIENCE_S)
    counters = scene.mq._mq._producer.sender.counters
    requests = counters.requests
    once(monkeypatch, DirectLine, "_read", lambda _: False)
    assert scene.publish(b"slow").offset >= 0
    assert counters.requests == requests
    assert scene.stored() == [b"slow"]


@pytest.mark.parametrize("point", ["_request", "_read"])
def test_interrupt_blocks_no_later_publish(scene, monkeypatch, point):
    def interrupt(_):
        raise KeyboardInterrupt

    once(monkeypatch, DirectLine, point, interrupt)
    with pytest.raises(KeyboardInterrupt):
        scene.publish(b"interrupted")
    scene.publish(b"next")
    assert scene.stored() == [b"interrupted", b"next"]


def test_signal_handler_publishes_during_a_publish(scene, monkeypatch):
    monkeypatch.setattr(sender, "DIRECT_PATIENCE_S", 0.05)

    def with_signal(original):
        signal.raise_signal(signal.SIGUSR1)
        return original()

    previous = signal.signal(signal.SIGUSR1, lambda *_: scene.publish(b"handler"))
    try:
        once(monkeypatch, DirectLine, "exchange", with_signal)
        scene.publish(b"interrupted")
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert scene.stored() == [b"interrupted", b"handler"]


def test_close_during_a_publish_leaves_it_in_doubt(scene, monkeypatch):
    def close(original):
        original()
        monkeypatch.setattr(sender, "DIRECT_PATIENCE_S", 0.05)
        scene.mq.close()

    once(monkeypatch, DirectLine, "exchange", close)
    with pytest.raises(corgi.CorgiError) as failed:
        scene.publish(b"stored")
    assert (failed.value.code, failed.value.in_doubt) == ("outcome-unknown", True)


def test_refusals_are_those_of_an_ordinary_publish(scene):
    for options in ({"priority": 3}, {"headers": {"name": 1}}, {"timeout": "soon"}):
        with pytest.raises(corgi.CorgiError, match="invalid-argument"):
            scene.publish(b"wrong", **options)
    assert scene.publish(b"once", headers=iter([("name", b"value")])).offset >= 0
    assert list(scene.mq.replay(scene.topic))[-1].header("name") == b"value"


def test_deleted_topic_refuses_and_its_successor_takes_messages(scene, servers):
    with corgi.connect_sync(servers) as other:
        other.topics.delete(scene.topic)
        with pytest.raises(corgi.CorgiError, match="unknown-topic") as refused:
            scene.publish(b"lost")
        assert not refused.value.in_doubt
        other.topics.create(scene.topic, partitions=1)
    scene.warm_up()
    scene.publish(b"new")
    assert scene.stored() == [b"new"]


def test_messages_without_keys_reach_every_partition(scene):
    scene.mq.topics.alter(scene.topic, partitions=3)
    receipts = [scene.mq.publish(scene.topic, bytes(1000)) for _ in range(100)]
    assert {receipt.partition for receipt in receipts} == {0, 1, 2}
    assert len(scene.direct) > 50


def test_unused_line_is_closed(servers, name, monkeypatch):
    monkeypatch.setattr(direct_lines, "IDLE_S", 0.2)
    with corgi.connect_sync(servers) as mq:
        mq.topics.create(name, partitions=1)
        scene = Scene(mq, name, count_direct(monkeypatch))
        scene.warm_up()
        eventually_sync(lambda: not scene.lines._open)
        scene.warm_up()


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_does_not_use_the_line(scene):
    child = os.fork()
    if not child:
        try:
            scene.publish(b"child")
        except corgi.CorgiError as error:
            os._exit(0 if error.code == "closed" else 1)
        finally:
            os._exit(2)
    assert os.waitpid(child, 0)[1] == 0
    scene.publish(b"parent")
    assert (scene.stored(), len(scene.direct)) == ([b"parent"], 1)


def test_threads_keep_their_order_through_a_stall_and_a_failover(tmp_path, monkeypatch):
    direct = count_direct(monkeypatch)
    threads = 4
    counts = [0] * threads
    stop = threading.Event()

    def publish(number):
        while not stop.is_set():
            mq.publish("orders", b"%d" % counts[number], key=str(number))
            counts[number] += 1
            stop.wait(0.002 * number)

    def wait_for_direct_publishes():
        direct.clear()
        eventually_sync(lambda: len(direct) > 20)

    with ProcessCluster(tmp_path, groups=1) as cluster:
        servers = ",".join(node.native for node in cluster.nodes)
        with corgi.connect_sync(servers, publish_timeout=PATIENCE_S) as mq, ThreadPoolExecutor(threads) as pool:
            mq.topics.create("orders", partitions=2)
            routing = mq._mq._shell.core.routing
            publishers = [pool.submit(publish, number) for number in range(threads)]
            try:
                wait_for_direct_publishes()
                stalled = cluster.node(routing.leaders[0])
                os.kill(stalled.pid, signal.SIGSTOP)
                stop.wait(1.0)
                os.kill(stalled.pid, signal.SIGCONT)
                wait_for_direct_publishes()
                cluster.kill_at_once(routing.leaders[0])
                wait_for_direct_publishes()
            finally:
                stop.set()
            for publisher in publishers:
                publisher.result()
            messages = list(mq.replay("orders"))
    for number, count in enumerate(counts):
        assert [int(one.value) for one in messages if one.key == b"%d" % number] == list(range(count))


@pytest.fixture
def jobs(scene):
    """The name of a topic with results, to which the scene's client submits directly."""
    topic = f"{scene.topic}-jobs"
    scene.mq.topics.create(topic, kind="jobs", results="1h", partitions=1, priorities=2)
    warm_up(lambda: scene.mq.submit(topic, b"warm"), scene.direct)
    return topic


def results_of(mq, topic, submitted):
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(mq.run, lambda job: job.value * 2, topic, group="workers", results=True, stop=stop)
        try:
            return [mq.job(job.id).result(PATIENCE_S) for job in submitted]
        finally:
            stop.set()
            running.result()


def test_directly_submitted_job_has_its_result(scene, jobs):
    options = [{}, {"key": "key"}, {"headers": {"name": "value"}, "priority": 1, "timeout": "100h"}]
    submitted = [scene.mq.submit(jobs, b"%d" % number, **one) for number, one in enumerate(options)]
    assert len(scene.direct) == 3
    assert results_of(scene.mq, jobs, submitted) == [b"00", b"11", b"22"]


def test_submit_that_loses_its_line_returns_the_one_stored_job(scene, jobs, monkeypatch):
    def lose_answer(exchange):
        exchange()
        return corgi.CorgiError("outcome-unknown")

    once(monkeypatch, DirectLine, "exchange", lose_answer)
    job = scene.mq.submit(jobs, b"a")
    assert [message.value for message in scene.mq.replay(jobs)].count(b"a") == 1
    assert results_of(scene.mq, jobs, [job]) == [b"aa"]


def test_direct_submit_refuses_what_an_awaited_one_refuses(scene, jobs):
    for topic, options in [(scene.topic, {}), (jobs, {"priority": 9}), (jobs, {"headers": {"name": 1.5}})]:
        with pytest.raises(corgi.CorgiError) as direct:
            scene.mq.submit(topic, b"a", **options)
        with pytest.raises(corgi.CorgiError) as awaited:
            scene.mq.submit(topic, b"a", partition=0, **options)
        assert str(direct.value) == str(awaited.value)


@pytest.mark.parametrize("kind", [TimeoutError, OSError, RuntimeError])
@pytest.mark.parametrize(
    ("owner", "method"), [(socket.socket, "sendall"), (socket.socket, "recv_into"), (CallerSession, "received")]
)
def test_exception_of_a_signal_handler_reaches_the_caller(scene, monkeypatch, owner, method, kind):
    original = getattr(owner, method)

    def time_limit(*_):
        raise kind("time limit")

    def with_signal(*arguments):
        if threading.current_thread() is threading.main_thread():
            signal.raise_signal(signal.SIGUSR1)
        return original(*arguments)

    previous = signal.signal(signal.SIGUSR1, time_limit)
    try:
        monkeypatch.setattr(owner, method, with_signal)
        with pytest.raises(kind, match="time limit"):
            scene.publish(b"interrupted")
    finally:
        monkeypatch.setattr(owner, method, original)
        signal.signal(signal.SIGUSR1, previous)
    scene.publish(b"next")
    assert scene.stored() == [b"interrupted", b"next"]
