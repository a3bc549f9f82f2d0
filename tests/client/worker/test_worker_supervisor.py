"""The supervisor's decisions, with fake processes in virtual time."""

import asyncio
import signal
from itertools import pairwise

import pytest
from worker_plans import events, plan

from corgi import CorgiError
from corgi.client.worker import supervisor
from corgi.client.worker.health import answer
from corgi.client.worker.messages import Report
from waiting import eventually

READY = {"has_connected": True, "unready": ""}
WRONG_NAME = ("invalid-argument", "no such function", "correct it")


class FakeChild:
    def __init__(self, pid):
        self.pid = pid
        self.started_at = asyncio.get_running_loop().time()
        self.report = Report()
        self.stop_reason = ""
        self.blocked_s = 0.0
        self.code = None

    def poll(self):
        return self.code

    def stop(self, reason):
        self.stop_reason = self.stop_reason or reason

    def kill(self):
        self.code = -signal.SIGKILL


class Command:
    """A running supervisor. ``children`` has every process that it has started."""

    def __init__(self, monkeypatch):
        self.children = []
        self.changed_files = []
        self.start_errors = []
        monkeypatch.setattr(supervisor, "Child", self._start_child)
        monkeypatch.setattr(supervisor, "SourceFiles", lambda _: self)
        monkeypatch.setattr(asyncio, "to_thread", lambda function: asyncio.sleep(0, function()))
        monkeypatch.setattr(supervisor.random, "random", lambda: 0.5)

    async def start(self, **options):
        self.supervisor = supervisor.Supervisor(plan(**options))
        self.exit_code = asyncio.create_task(self.supervisor.run(None))
        await asyncio.sleep(1)

    async def report(self, number, code=None, **fields):
        self.children[number].report = Report(**fields)
        self.children[number].code = code
        await asyncio.sleep(1)

    async def stop(self):
        self.supervisor.on_signal(signal.SIGTERM)
        for child in self.children:
            child.code = child.code or 0
        return await self.exit_code

    def probes(self):
        return [answer(path, self.supervisor.status())[0] for path in ("/livez", "/readyz")]

    def changed(self):
        return self.changed_files.pop() if self.changed_files else ""

    def _start_child(self, _plan):
        if self.start_errors:
            raise self.start_errors.pop()
        self.children.append(FakeChild(len(self.children)))
        return self.children[-1]


@pytest.fixture
def command(virtual_cluster, monkeypatch):
    return Command(monkeypatch)


@pytest.mark.long
async def test_restarts_back_off_until_a_process_lasts(command):
    await command.start()
    for lifetime_s in [0] * 8 + [40]:
        count = len(command.children)
        await asyncio.sleep(lifetime_s)
        command.children[-1].code = 1
        await eventually(lambda count=count: len(command.children) > count)
    gaps = [second.started_at - first.started_at for first, second in pairwise(command.children)]
    assert gaps[1:] == pytest.approx([1, 2, 4, 8, 16, 30, 30, 40.5], abs=0.3)
    assert await command.stop() == 0


async def test_only_a_function_that_has_returned_is_not_restarted(command):
    await command.start(processes=2)
    await command.report(0, code=0, has_returned=True)
    await command.report(1, code=0)
    assert len(command.children) == 3
    await command.report(2, code=0, has_returned=True)
    assert await command.exit_code == 0


async def test_failure_to_start_a_process_is_retried(command):
    command.start_errors.append(BlockingIOError("too many processes"))
    await command.start()
    assert len(command.children) == 1
    await command.stop()


async def test_mistake_at_the_start_ends_the_command(command):
    await command.start(processes=2)
    await command.report(0, code=1, mistake=WRONG_NAME)
    assert command.children[1].stop_reason
    await command.report(1, code=-signal.SIGTERM)
    with pytest.raises(CorgiError, match="no such function"):
        await command.exit_code


async def test_later_mistake_leaves_the_others_running(command, caplog):
    await command.start(processes=2)
    await command.report(1, **READY)
    await command.report(0, code=1, mistake=WRONG_NAME)
    assert [child.stop_reason for child in command.children] == ["", "", ""]
    assert events(caplog, "start-failed")[0]["reason"] == "no such function"
    await command.stop()


async def test_process_above_the_memory_limit_is_replaced_after_it_has_stopped(command, caplog):
    await command.start(processes=2, memory_bytes_max=100)
    await command.report(0, memory_bytes=100)
    await command.report(1, memory_bytes=101)
    assert [child.stop_reason for child in command.children] == ["", "memory"]
    assert "idle process" in events(caplog, "memory-limit")[0]["hint"]
    await command.report(1, code=0, has_returned=True)
    assert len(command.children) == 3
    await command.stop()


async def test_forced_exit_after_a_return_fails_the_command(command):
    await command.start()
    await command.report(0, code=1, has_returned=True)
    assert await command.exit_code == 1


async def test_only_a_stuck_process_fails_the_liveness_probe(command, caplog):
    await command.start(processes=2)
    await command.report(0, **READY)
    assert command.probes() == [200, 503]
    await command.report(1, **READY)
    assert command.probes() == [200, 200]
    await command.report(1, has_connected=True, unready="unreachable")
    await asyncio.sleep(100)
    assert command.probes() == [200, 503]
    command.children[1].blocked_s = 61
    await command.report(1, **READY)
    assert command.probes() == [503, 503]
    assert len(events(caplog, "process-stuck")) == 1
    assert [child.stop_reason for child in command.children] == ["", ""]
    command.children[1].code = 1
    await asyncio.sleep(0.2)
    assert command.probes() == [200, 503]
    await command.stop()


@pytest.mark.parametrize(("code", "expected"), [(0, 0), (-signal.SIGTERM, 0), (1, 1), (-signal.SIGKILL, 1)])
async def test_exit_code_shows_whether_the_stop_was_graceful(command, code, expected):
    await command.start()
    command.children[0].code = code
    assert await command.stop() == expected
    assert len(command.children) == 1


async def test_second_signal_kills_unless_it_repeats_the_first(command):
    await command.start()
    for _ in range(2):
        command.supervisor.on_signal(signal.SIGINT)
    await asyncio.sleep(1)
    assert command.children[0].code is None
    command.supervisor.on_signal(signal.SIGINT)
    assert await command.exit_code == 130


async def test_reload_replaces_the_processes_and_outlives_a_mistake(command):
    await command.start(reload=True)
    await command.report(0, code=1, mistake=WRONG_NAME)
    await asyncio.sleep(100)
    assert len(command.children) == 1
    for _ in range(2):
        command.changed_files.append("app.py")
        await asyncio.sleep(1)
    assert [child.stop_reason for child in command.children] == ["", "reload"]
    await command.report(1, code=0)
    assert len(command.children) == 3
    assert await command.stop() == 0
