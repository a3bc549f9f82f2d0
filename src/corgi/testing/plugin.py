"""The pytest plugin, which provides the ``corgi_embedded`` fixture.

    @pytest.mark.asyncio
    async def test_orders(corgi_embedded):
        async with corgi_embedded.connect() as mq:
            await mq.topics.create("orders")
            ...

The broker runs in its own thread, so it works in synchronous tests and under any asynchronous runner. Each test gets a
new, empty broker. For Kafka clients, use ``corgi.testing.embedded.Broker``.

pytest reads every global name of a plugin, which would resolve lazy imports. So the functions import what they need.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from corgi.client.app.app import App
    from corgi.client.arguments import Duration
    from corgi.client.blocking.corgi import Corgi as SyncCorgi
    from corgi.client.consume.handlers.runner import RunStatistics
    from corgi.client.corgi import Connecting
    from corgi.testing.app_runs import AppRuns, Kind
    from corgi.testing.clock import VirtualClock


class RunningBroker:
    """A running embedded broker. ``servers`` is its address."""

    def __init__(self, servers: str, clock: VirtualClock, runs: AppRuns) -> None:
        self.servers = servers
        self._clock = clock
        self._runs = runs

    def now(self) -> datetime:
        """Return the date on the broker's clock, in UTC. It is ahead of the system's by the time that was skipped."""
        return datetime.fromtimestamp(self._clock.wall_s(), UTC)

    def connect(self, **options: Any) -> Connecting:
        """Call ``corgi.connect`` with this broker's address and ``options``."""
        from corgi.client.corgi import connect

        return connect(self.servers, **options)

    def connect_sync(self, **options: Any) -> SyncCorgi:
        """Call ``corgi.connect_sync`` with this broker's address and ``options``."""
        from corgi.client.blocking.corgi import connect

        return connect(self.servers, **options)

    async def run_until_idle(
        self, app: App, *, only: Iterable[str] | None = None, skip_sleeps: bool = True, skip_timeouts: bool = False
    ) -> RunStatistics:
        """Run an app's jobs, and those that they submit, until all have ended or wait for values.

        The clock skips backoffs and sleeps. Timeouts and delayed jobs that are due meanwhile fire in their order, but
        schedules do not. The run includes the committed rows of the app's outbox, whose own relay should be off.

        Args:
            app: The app.
            only: The names of the functions to run. By default, all.
            skip_sleeps: Move the clock to the end of each ``job.sleep``.
            skip_timeouts: Move it to the timeout of each ``job.wait_for`` that has no value.

        Raises:
            CorgiError: "timeout" if the jobs have not ended after ten years on the clock.
        """
        from corgi.testing.app_runs import IDLE_RUN_MS_MAX

        skips: dict[Kind, bool] = {"retry": True, "sleep": skip_sleeps, "timeout": skip_timeouts}
        return await self._runs.run(app, only, IDLE_RUN_MS_MAX, frozenset(kind for kind in skips if skips[kind]))

    def run_until_idle_sync(
        self, app: App, *, only: Iterable[str] | None = None, skip_sleeps: bool = True, skip_timeouts: bool = False
    ) -> RunStatistics:
        """Like ``run_until_idle``, for a synchronous test."""
        from corgi.client.blocking.limits import UNLIMITED

        run = partial(self.run_until_idle, app, only=only, skip_sleeps=skip_sleeps, skip_timeouts=skip_timeouts)
        return app._link().thread().call(run, UNLIMITED)

    async def advance(self, app: App, duration: Duration, *, only: Iterable[str] | None = None) -> RunStatistics:
        """Run an app's jobs while the clock skips this much time, and return once nothing else can run.

        Sleeps, timeouts, delays, backoffs and schedules fire in their order. The clock skips only while all jobs wait.

        Args:
            app: The app.
            duration: Such as "25h", up to ten years. With 0, only the jobs that are due run.
            only: The names of the functions to run. By default, all.

        Raises:
            CorgiError: "invalid-argument".
        """
        from corgi.client.arguments import seconds

        return await self._runs.run(app, only, round(1000 * seconds(duration, "duration", zero=True)))

    def advance_sync(self, app: App, duration: Duration, *, only: Iterable[str] | None = None) -> RunStatistics:
        """Like ``advance``, for a synchronous test."""
        from corgi.client.blocking.limits import UNLIMITED

        return app._link().thread().call(partial(self.advance, app, duration, only=only), UNLIMITED)


@pytest.fixture
def corgi_embedded() -> Iterator[RunningBroker]:
    """Run a single-node Corgi broker in this process, listening on a loopback port. Every ``corgi.App`` uses it."""
    from corgi.client.app.link import Link
    from corgi.client.blocking.loop_thread import LoopThread
    from corgi.client.flows.replay.steps import Worker
    from corgi.client.transport.addresses import parse_addresses
    from corgi.client.transport.shell import Shell
    from corgi.testing.app_runs import AppRuns
    from corgi.testing.clock import VirtualClock
    from corgi.testing.embedded import Broker

    thread = LoopThread()
    broker = Broker()
    clock = broker._clock = VirtualClock()
    try:
        thread.call(broker.start)
        assert broker._driver is not None
        runs, addresses = AppRuns(broker.servers, broker._driver, clock), tuple(parse_addresses(broker.servers))
        running = RunningBroker(broker.servers, clock, runs)
        Worker.on_flow, Shell.test_clocks[addresses] = runs.note_flow, clock.wall_s
        link = Link.forced = Link(running.connect)
        try:
            yield running
        finally:
            Link.forced = Worker.on_flow = None
            del Shell.test_clocks[addresses]
            link.close()
        thread.call(broker.stop)
    finally:
        thread.close()


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Keep pytest from rewriting the assertions in Corgi's modules.

    pytest rewrites every module of a distribution that has a plugin. It cannot use their installed bytecode then, so
    importing the broker would take seconds.
    """
    finder = _PlainFinder()
    sys.meta_path.insert(0, finder)

    def remove() -> None:
        if finder in sys.meta_path:
            sys.meta_path.remove(finder)

    early_config.add_cleanup(remove)


class _PlainFinder:
    """Finds Corgi's modules in the standard way, before pytest's import hook is asked."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name.startswith("corgi."):
            return PathFinder.find_spec(name, path, target)
        return None
