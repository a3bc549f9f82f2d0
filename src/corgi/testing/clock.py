"""The clock of a test's broker. It runs like the system's, and a test in the same process can also make it jump.

No request moves it, and no server uses it. Workers' sessions and retention do not count the time that it has skipped.
"""

import asyncio
import time
from typing import override

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import GroupId
from corgi.base.jobs.cron import next_time_ms
from corgi.broker.node.node import Node
from corgi.broker.time.steady_clock import SteadyClock
from corgi.core.state.data_records import data_record
from corgi.core.state.delays.schedules import Fired
from corgi.server.runtime.drive import Driver

JUMP_MS_MAX = 40 * 86_400_000  # one value of a log records at most 49 days of elapsed time
WRITE_TIMEOUT_S = 2 * JUMP_MS_MAX / 1000  # a jump must not end a write


class VirtualClock:
    """Implements ``ports.Clock``. Any thread may read it."""

    def __init__(self) -> None:
        self.skipped_ms = 0

    def now(self) -> float:
        return time.monotonic() + self.skipped_ms / 1000

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000 + self.skipped_ms

    def wall_s(self) -> float:
        return time.time() + self.skipped_ms / 1000

    async def jump(self, driver: Driver, by_ms: int, *, omits_schedules: bool) -> None:
        """Move forward by at most JUMP_MS_MAX. Call it on the node's event loop."""
        node = driver.node
        if omits_schedules:
            await _omit_schedules(driver, self.wall_ms() + by_ms)
        self.skipped_ms += by_ms
        node.timekeeper._deletions = _Lagging(self.skipped_ms)
        _keep_sessions(node, self.now())
        ticks = [_write(driver, group.id, CommandKind.TICK, b"") for group in node.groups]
        hurry(driver)
        await asyncio.gather(*ticks)


def hurry(driver: Driver) -> None:
    """Have a node check its jobs' timers now, which it otherwise does ten times a second."""
    driver.node.services.led_partitions._check_at = driver.node.requests.agenda.patrol_at = 0.0
    driver._timed(driver.node.advance)


class _Lagging(SteadyClock):
    """The date by which a node deletes."""

    def __init__(self, lag_ms: int) -> None:
        super().__init__(0.0)
        self._lag_ms = lag_ms

    @override
    def judge(self, clock: int, now_ms: int) -> int:
        return clock - self._lag_ms


def _keep_sessions(node: Node, now: float) -> None:
    """Count every worker as heard from, since none could send heartbeats during a jump."""
    sessions = node.services.queues
    for client, workers in sessions._workers.items():
        sessions.heard(client)
        for worker in workers.values():
            worker.named_at = now


async def _omit_schedules(driver: Driver, until_ms: int) -> None:
    """Let the times of all schedules pass without a message, up to this date."""
    for group in driver.node.groups:
        for one in [one for one in group.machine.schedules.by_key.values() if 0 <= one.next_ms <= until_ms]:
            next_ms = next_time_ms(one.cron, one.zone, until_ms)
            fired = data_record(Fired(one.topic, one.name, one.version, one.next_ms, -1, next_ms))
            await _write(driver, group.id, CommandKind.DATA, encode_data([], records=[fired]))


def _write(driver: Driver, group: GroupId, kind: CommandKind, body: bytes) -> asyncio.Future[None]:
    done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def decided(_: object) -> None:
        if not done.done():
            done.set_result(None)

    driver._deliver(driver.node.submit, group, kind, body, decided, timeout_s=WRITE_TIMEOUT_S)
    return done
