"""Stock producers continue after their transaction has timed out."""

import json
import subprocess
from contextlib import ExitStack, closing

import pytest
from foreign import command, each

from corgi import connect_sync
from corgi.broker.transactions.decisions import Decisions
from corgi.client.blocking.loop_thread import LoopThread
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long

STEPS = ("send", "commit", "abort")
CLIENTS = [*each(["java", "franz-go"]), pytest.param("librdkafka", marks=pytest.mark.extended)]


@pytest.mark.parametrize("client", CLIENTS)
def test_producer_aborts_and_continues(tmp_path, monkeypatch, client):
    """Transactions time out only while the test waits for that. Otherwise a stall of 2 s would abort the wrong one."""
    check_overdue = Decisions._check_overdue
    skipped_ms = 60_000 if client == "librdkafka" else 0  # its timeout is longer, because it also limits each request

    def check_later(decisions, group, key, decided, now_ms, waited_ms):
        check_overdue(decisions, group, key, decided, now_ms, waited_ms + skipped_ms)

    monkeypatch.setattr(Decisions, "_check_overdue", lambda *_: None)
    with ExitStack() as stack:
        thread = stack.enter_context(closing(LoopThread()))
        broker = Broker(tmp_path / "node", groups=1, kafka=True)
        thread.call(broker.start)
        stack.callback(thread.call, broker.stop)
        mq = stack.enter_context(connect_sync(broker.servers))
        producers = {}
        for step in STEPS:
            mq.topics.create(step, partitions=1)
            words = [*command(client), "outlast", broker.kafka_servers, step, step]
            producer = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            producers[step] = stack.enter_context(producer)
            stack.callback(producer.kill)
            assert producer.stdout.readline() == "open\n"
        with monkeypatch.context() as timeouts:
            timeouts.setattr(Decisions, "_check_overdue", check_later)
            eventually_sync(lambda: not mq.transactions())
        for step, producer in producers.items():
            output, _ = producer.communicate(timeout=PATIENCE_S)
            assert producer.returncode == 0, step
            assert json.loads(output) == {"failed": step != "abort"}
            with mq.subscribe(step, start="earliest") as messages:
                assert next(iter(messages)).value == b"next"
