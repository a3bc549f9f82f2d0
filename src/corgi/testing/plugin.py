"""The pytest plugin, which provides the ``corgi_embedded`` fixture.

    @pytest.mark.asyncio
    async def test_orders(corgi_embedded):
        async with corgi_embedded.connect() as mq:
            await mq.topics.create("orders")
            ...

The broker runs in its own thread, so it works in synchronous tests and under any asynchronous runner. Each test gets a
new, empty broker. For Kafka clients, use ``corgi.testing.embedded.Broker``.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from corgi.client.app.app import App
    from corgi.client.blocking.corgi import Corgi as SyncCorgi
    from corgi.client.consume.handlers.runner import RunStatistics
    from corgi.client.corgi import Connecting


class RunningBroker:
    """A running embedded broker. ``servers`` is its address."""

    def __init__(self, servers: str) -> None:
        self.servers = servers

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
        """Run an app's jobs, and those that they submit, until all have ended or wait. A failed job is retried at once.

        This includes the committed rows of the app's outbox, whose own relay should be off.

        Args:
            app: The app.
            only: The names of the functions to run. By default, all.
            skip_sleeps: End each ``job.sleep`` at once.
            skip_timeouts: Let each ``job.wait_for`` that has a timeout and no value time out at once.
        """
        from corgi.client.flows.replay.flow import Skips
        from corgi.testing.app_runs import run_until_idle

        return await run_until_idle(app, self.servers, only, Skips(True, skip_sleeps, skip_timeouts))

    def run_until_idle_sync(
        self, app: App, *, only: Iterable[str] | None = None, skip_sleeps: bool = True, skip_timeouts: bool = False
    ) -> RunStatistics:
        """Like ``run_until_idle``, for a synchronous test."""
        from corgi.client.blocking.limits import UNLIMITED

        run = partial(self.run_until_idle, app, only=only, skip_sleeps=skip_sleeps, skip_timeouts=skip_timeouts)
        return app._link().thread().call(run, UNLIMITED)


@pytest.fixture
def corgi_embedded() -> Iterator[RunningBroker]:
    """Run a single-node Corgi broker in this process, listening on a loopback port. Every ``corgi.App`` uses it."""
    from corgi.client.app.link import Link
    from corgi.client.blocking.loop_thread import LoopThread
    from corgi.testing.embedded import Broker

    thread = LoopThread()
    broker = Broker()
    try:
        thread.call(broker.start)
        running = RunningBroker(broker.servers)
        link = Link.forced = Link(running.connect)
        try:
            yield running
        finally:
            Link.forced = None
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
