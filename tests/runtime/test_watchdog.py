"""The watchdog tells an event loop that spins from one that is frozen, starved, blocked or busy."""

import asyncio
import threading
import time
from contextlib import ExitStack

import pytest

from corgi.server.runtime import watchdog
from corgi.server.runtime.watchdog import CHECK_S, STUCK_CPU_S, StuckTime, watching_loop
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S, eventually_sync

CHECKS = round(STUCK_CPU_S / CHECK_S)


def reports_of(readings):
    """Return the numbers of the checks that report the loop. A reading is its CPU time, and whether it answered."""
    stuck_time, cpu_s, reports = StuckTime(500.0), 500.0, []
    for number, (used_s, has_answered) in enumerate(readings, 1):
        cpu_s += used_s
        if stuck_time.check(cpu_s, has_answered=has_answered):
            reports.append(number)
    return reports


def test_spinning_loop_is_reported_once():
    assert reports_of([(CHECK_S, False)] * 3 * CHECKS) == [CHECKS]


def test_loop_that_recovers_is_reported_again():
    spell = [(CHECK_S, False)] * CHECKS + [(CHECK_S, True)]
    assert reports_of(spell * 2) == [CHECKS, 2 * CHECKS + 1]


def test_starved_loop_is_reported_only_after_the_same_cpu_time():
    assert reports_of([(CHECK_S / 8, False)] * 10 * CHECKS) == [8 * CHECKS]


@pytest.mark.parametrize(
    "readings",
    [
        pytest.param([(0.0, False)] * 100 * CHECKS, id="frozen or blocked"),
        pytest.param([(CHECK_S, True)] * 100 * CHECKS, id="busy"),
        pytest.param(([(CHECK_S, False)] * (CHECKS - 1) + [(CHECK_S, True)]) * 10, id="long slices"),
        pytest.param([(3600.0, False), (0.0, True)] * 10, id="paused virtual machine"),
    ],
)
def test_loop_that_does_not_spin_is_never_reported(readings):
    assert reports_of(readings) == []


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(watchdog, "CHECK_S", 0.005)
    monkeypatch.setattr(watchdog, "STUCK_CPU_S", 0.05)


def spin_until(condition):
    """Use CPU time, which ``eventually`` would not."""
    began_s = time.thread_time()
    while not condition():
        assert time.thread_time() < began_s + PATIENCE_S, "the watchdog is silent"


@pytest.mark.usefixtures("impatient")
async def test_report_has_the_stack_of_the_loop():
    stacks = []
    with watching_loop(stacks.append):
        spin_until(lambda: stacks)
    assert "in spin_until" in stacks[0]


@pytest.mark.usefixtures("impatient")
async def test_cpu_time_of_other_threads_does_not_count():
    stacks = []

    def work():
        spin_until(lambda: time.thread_time() > 3 * watchdog.STUCK_CPU_S)

    with watching_loop(stacks.append):
        worker = threading.Thread(target=work)
        worker.start()
        worker.join()
    assert stacks == []


@pytest.mark.usefixtures("impatient")
def test_watchdog_ends_with_its_loop():
    async def leave_watched():
        watching = watching_loop(pytest.fail)
        watching.__enter__()
        return watching

    before = set(threading.enumerate())
    watching = asyncio.run(leave_watched())
    for thread in set(threading.enumerate()) - before:
        thread.join(PATIENCE_S)
        assert not thread.is_alive()
    watching.__exit__(None, None, None)


@pytest.mark.usefixtures("impatient")
def test_loop_that_is_not_running_is_not_reported():
    stacks, checks = [], []

    async def watch():
        watching.enter_context(watching_loop(stacks.append, lambda: checks.append(None)))

    with asyncio.Runner() as runner, ExitStack() as watching:
        runner.run(watch())
        began_s = time.thread_time()
        spin_until(lambda: time.thread_time() > began_s + 3 * watchdog.STUCK_CPU_S and len(checks) > 20)
    assert stacks == []


@pytest.mark.usefixtures("impatient")
def test_watchdog_ends_if_its_loop_closes_before_answering():
    checks = []

    async def watch():
        watching.enter_context(watching_loop(lambda _stack: None, lambda: checks.append(threading.current_thread())))

    with ExitStack() as watching:
        loop = asyncio.new_event_loop()
        loop.run_until_complete(watch())
        stopped_at = len(checks)
        eventually_sync(lambda: len(checks) > stopped_at + 2)
        loop.close()
        eventually_sync(lambda: not checks[0].is_alive())


async def test_loop_in_a_greenlet_is_not_watched(monkeypatch):
    """After gevent's patches, a thread's identifier is a greenlet's address, which the C library must not receive."""
    with monkeypatch.context() as patched:
        patched.setattr(threading, "get_ident", lambda: id(patched))
        patched.setattr(time, "pthread_getcpuclockid", lambda _: pytest.fail("this is not a thread"), raising=False)
        with watching_loop(pytest.fail):
            pass


@pytest.mark.usefixtures("impatient")
async def test_embedded_broker_logs_and_continues(caplog):
    async with Broker(groups=1):
        await asyncio.sleep(2 * watchdog.CHECK_S)
        spin_until(lambda: "in spin_until" in caplog.text)
    assert "the embedded broker is stuck" in caplog.text
