"""The Django, Dramatiq and Taskiq adapters with each framework's real worker process, and FastStream."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

import pytest

import corgi
from corgi.testing.embedded import Broker

HERE = Path(__file__).parent
EXAMPLES = HERE.parents[1] / "examples"


@pytest.fixture
def run(servers, monkeypatch):
    monkeypatch.setenv("CORGI_CLUSTER", servers)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join((str(EXAMPLES), str(HERE))))

    def python(*arguments, status=0):
        done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, timeout=100, check=False)
        assert done.returncode == status, done.stderr
        return done.stdout.strip()

    return python


@contextmanager
def worker(*arguments):
    """Run a worker, and check that it shuts down gracefully."""
    process = subprocess.Popen([sys.executable, *arguments], start_new_session=True)
    try:
        yield
        process.terminate()
        assert process.wait(60) == 0
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def failures(servers, topic, count):
    """Wait for the first failure events of a topic, and return them with the errors of its dead letters."""
    with corgi.connect_sync(servers) as mq:
        events = mq.events(topic, start="earliest")
        found = [next(events)[1] for _ in range(count)]
        letters = [letter.header("corgi-error").decode() for letter in mq.replay(f"{topic}.dead.workers")]
    return sorted((event.kind, event.text) for event in found), letters


DIVISION = "ZeroDivisionError: division by zero"


def test_dramatiq_results_retries_and_dead_letters(run, servers):
    with worker("-m", "dramatiq", "dramatiq_app", "--processes", "1", "--threads", "2"):
        assert run(EXAMPLES / "dramatiq_app.py") == "2.0"
        script = """if True:
            import pytest
            from dramatiq.results import ResultFailure, ResultTimeout
            from dramatiq_app import broker, divide
            with pytest.raises(ResultFailure, match="ZeroDivisionError"):
                divide.send(1, 0).get_result(block=True, timeout=60_000)
            never = divide.send_with_options(args=(1, 1), delay=3_600_000)
            with pytest.raises(ResultTimeout):
                never.get_result(block=True, timeout=10)
            broker.flush("default")
            messages = [divide.send_with_options(args=(n, 1), corgi_key="k") for n in range(20)]
            broker.join("default", timeout=60_000)
            print(sum(message.get_result() for message in messages))
        """
        assert run("-c", script) == "190.0"
        assert failures(servers, "dramatiq.default", 2) == ([("dead", DIVISION), ("failed", DIVISION)], [DIVISION])


def test_taskiq_results_retries_and_dead_letters(run, servers):
    with worker("-m", "taskiq", "worker", "taskiq_app:broker", "--workers", "1"):
        assert run(EXAMPLES / "taskiq_app.py") == "2.0"
        script = """if True:
            import asyncio
            from taskiq_app import broker, divide
            async def main():
                result = await (await divide.kiq(1, 0)).wait_result(timeout=60)
                print(type(result.error).__name__)
                await broker.register_task(lambda: None, "unknown").kiq()
            asyncio.run(main())
        """
        assert run("-c", script) == "ZeroDivisionError"
        events, letters = failures(servers, "taskiq.default", 3)
    assert (events[0], events[2], len(letters)) == (("dead", DIVISION), ("failed", DIVISION), 2)
    assert "does not know this task" in events[1][1]


async def test_taskiq_schedules_are_shared_and_single_ones_are_deleted(servers):
    from taskiq import ScheduledTask

    from corgi.contrib.taskiq import CorgiScheduleSource

    writer, reader = CorgiScheduleSource(servers), CorgiScheduleSource(servers)
    fields = {"task_name": "divide", "labels": {}, "args": [1, 2], "kwargs": {}}
    recurring, single = ScheduledTask(cron="* * * * *", **fields), ScheduledTask(time=datetime.now(UTC), **fields)
    for schedule in (recurring, single):
        await writer.add_schedule(schedule)
        assert schedule in await reader.get_schedules()
        await reader.post_send(schedule)
    assert await writer.get_schedules() == [recurring]
    await asyncio.gather(writer.shutdown(), reader.shutdown())


def test_django_priorities_delays_transactions_failures_and_crashes(run, servers):
    scenario = HERE / "django_scenario.py"
    run(scenario, "check")
    assert failures(servers, "django.default", 1) == ([("dead", DIVISION)], [DIVISION])
    crashing = run(scenario, "crash")
    run(scenario, "corgi_worker", status=1)
    with worker(scenario, "corgi_worker"):
        assert run(EXAMPLES / "django_app.py") == "2.0"
        assert run(scenario, "result", crashing) == "WorkerLostError"


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("flavour", ["kafka", "confluent"])
async def test_faststream_works_through_the_kafka_protocol(flavour):
    module = pytest.importorskip(f"faststream.{flavour}")
    node = Broker(kafka=True)
    await node.start()
    try:
        async with corgi.connect(node.servers) as mq:
            for topic in ("orders", "totals"):
                await mq.topics.create(topic)
            broker = module.KafkaBroker(node.kafka_servers)

            @broker.subscriber("orders", group_id="billing", auto_offset_reset="earliest")
            @broker.publisher("totals")
            async def total(price: int, count: int) -> int:
                return price * count

            await broker.start()
            try:
                await broker.publish({"price": 6, "count": 7}, "orders")
                async with mq.subscribe("totals", start="earliest") as totals:
                    assert (await anext(totals)).value == b"42"
            finally:
                await broker.stop()
    finally:
        await node.stop()
