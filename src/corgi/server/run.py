"""The main routine of a node process: event loop, signals and logging.

A signal (``signals``) starts a graceful shutdown, in which the node hands over its leadership. A second one exits
immediately, which is safe because acknowledged data is on disk.
"""

import asyncio
import contextlib
import os
import signal
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from itertools import chain
from typing import Any, Protocol

from corgi.base.cluster.incarnation import Incarnation
from corgi.base.errors import CorgiError
from corgi.broker.node.node import Node
from corgi.broker.node.probes import unready_reasons, unsafe_to_stop_reasons
from corgi.client.tasks import start_task
from corgi.server import logs
from corgi.server.assemble import Loss, Mode, assemble, open_folder, peer_addresses
from corgi.server.config import ServerConfig
from corgi.server.kafka_listeners import parse_listeners
from corgi.server.machine_watch import watching_machine
from corgi.server.memory_watch import watching_memory
from corgi.server.notify import Notifier
from corgi.server.reachability import alone, majority_listens
from corgi.server.runtime import platform
from corgi.server.runtime.collector import Collector
from corgi.server.runtime.disk import DiskOptions
from corgi.server.runtime.drive import Driver
from corgi.server.runtime.folder import Folder, joined
from corgi.server.runtime.memory import MemoryFiles
from corgi.server.signals import daemon_signals, stop_signals
from corgi.server.stuck_loop import watching_for_stuck_loop

WARNING_EVENTS = frozenset(
    {
        "unhandled-messages-deleted",
        "retry-table-full",
        "no-administrator",
        "timer-lost",
        "timer-refused",
        "queue-state-rebuilt",
        "internal-error",
        "key-index-damaged",
        "object-lost",
        "object-store-displaced",
        "object-store-failed",
        "impaired",
        "memory-low",
        "memory-full",
        "denied",
        "would-be-denied",
        "login-failed",
    }
)
EVENTS_S = 0.25  # interval for copying the node's events to the log
ALONE_S = 0.7  # time without any reachable peer before a warning
POLL_S = 0.1
REMOVED_S = 1.0  # interval for checking that the node is still a member
KILL_AFTER_S = 5.0  # added to stop_timeout_ms before a node that does not stop is killed

Ready = Callable[[dict[str, Any]], None]


class Supervisor(Protocol):
    """A caller that knows more about the node's place in the cluster than its configuration says."""

    async def watch(self) -> None:
        """Run while the node listens. The node stops gracefully when this returns."""

    def may_rejoin(self, incarnation: Incarnation) -> bool:
        """Return whether the node may start over as a member of this incarnation. If not, it keeps waiting."""

    def removed(self) -> bool:
        """Take note that the node's id was removed from the cluster, and return whether the node should stop."""


def run_node(
    config: ServerConfig,
    mode: Mode,
    *,
    software: str = "corgi",
    on_ready: Ready | None = None,
    stop_with_stdin: bool = False,
    disk: DiskOptions | None = None,
    accept_loss: Loss | None = None,
    supervisor: Supervisor | None = None,
) -> int:
    """Run a node until it is stopped or removed from the cluster, then return 0.

    Args:
        on_ready: Called once the node listens and, if it completes the majority of a new cluster, all features are
            active. Its argument is {"node", "pid", "native", "kafka", "cluster", "dir"}.
        stop_with_stdin: Stop when stdin closes, which means that the parent process has exited.
        disk: Log settings, for tests.
        accept_loss: The data loss that the operator accepts.

    Raises:
        CorgiError: The error that stopped the node, or "invalid-argument" if a node with peers is to accept lost votes.
    """
    if accept_loss == "votes" and len(config.everyone) > 1:
        raise CorgiError(
            "invalid-argument",
            "only a single-node cluster can accept lost votes; this node can recover them from its peers",
            hint="start the other nodes; if this node's disk is lost, empty its folder and start with --rejoin; "
            "if theirs are lost, see: corgi cluster recover --help",
        )
    logs.configure(config.log_level, config.log_format)
    platform.raise_file_limit()
    if stop_with_stdin:
        _watch_stdin(config.stop_timeout_ms / 1000 + KILL_AFTER_S)
    disk = disk or DiskOptions()
    with (
        contextlib.ExitStack() as at_end,
        daemon_signals(),
        open_folder(config, mode, disk.segment_bytes) as folder,
        asyncio.Runner(loop_factory=platform.new_event_loop) as runner,
    ):
        at_end.callback(logs.flush)
        return runner.run(_NodeProcess(config, folder, software, on_ready, disk, accept_loss, supervisor).run())


class _NodeProcess:
    """The lifecycle of one node, from assembly to shutdown."""

    def __init__(
        self,
        config: ServerConfig,
        folder: Folder,
        software: str,
        on_ready: Ready | None,
        disk: DiskOptions,
        accept_loss: Loss | None,
        supervisor: Supervisor | None,
    ) -> None:
        self._supervisor = supervisor
        self._config = config
        self._folder = folder
        self._software = software
        self._on_ready = on_ready
        self._disk = disk
        self._accept_loss = accept_loss
        self._stop = asyncio.Event()
        self._started = False
        self._notifier = Notifier(os.environ)

    async def run(self) -> int:
        with stop_signals(self._stop):
            while (incarnation := await self._run_driver()) is not None:
                what = "the other members have this cluster's data; this node recovers from them before it votes"
                logs.info("rejoining", node=self._config.node, message=what)
                self._folder.start_over(incarnation, self._disk.segment_bytes)
        logs.info("stopped", node=self._config.node)
        return 0

    async def _run_driver(self) -> Incarnation | None:
        """Run the node until it stops. Return the incarnation that it must rejoin with an empty disk, if any."""
        config, folder = self._config, self._folder
        self._started = False
        logs.info(
            "starting", node=config.node, cluster=folder.cluster.hex(), name=config.cluster_name, boot=folder.boot,
            members=len(config.everyone), groups=folder.groups, recovering=folder.recovering, software=self._software,
        )  # fmt: skip
        driver = assemble(config, folder, software=self._software, disk=self._disk, accept_loss=self._accept_loss)
        serving = start_task(self._serve(driver))
        stop_requested = start_task(self._stop.wait())
        must_rejoin = start_task(self._must_rejoin(driver))
        notifying = start_task(self._notifier.keep_ticking())
        try:
            await asyncio.wait({serving, stop_requested, must_rejoin}, return_when=asyncio.FIRST_COMPLETED)
            if self._stop.is_set() and not serving.done():
                logs.info("stopping", node=config.node)
                self._notifier.stopping()
                await self._end(driver, serving)
            elif not serving.done():
                await driver.stop()
            if not serving.cancelled():
                await serving
        finally:
            for task in (stop_requested, must_rejoin, notifying):
                task.cancel()
            await driver.stop(0.0)
        return None if self._stop.is_set() else driver.peers.gate.founding.rejoins

    async def _must_rejoin(self, driver: Driver) -> None:
        """Return once the node must start over with an empty disk, and may."""
        await driver.must_rejoin.wait()
        incarnation = driver.peers.gate.founding.rejoins
        if self._supervisor is not None and incarnation is not None and not self._supervisor.may_rejoin(incarnation):
            await asyncio.Event().wait()

    async def _stop_when_told(self, supervisor: Supervisor) -> None:
        try:
            await supervisor.watch()
        except CorgiError as error:
            logs.error("not-supervised", node=self._config.node, code=error.code, message=error.message)
        self._stop.set()

    async def _serve(self, driver: Driver) -> None:
        """Start the node and wait until it stops. The probes answer already while it reads its log."""
        config = self._config
        began = time.monotonic()
        async with contextlib.AsyncExitStack() as stack:
            try:
                if config.metrics_listen:
                    await stack.enter_async_context(_metrics(driver, config))
                await driver.start(peer_addresses(config))
            except CorgiError as error:
                logs.error("not-started", node=config.node, code=error.code, message=error.message)
                raise
            self._started = True
            stack.enter_context(watching_for_stuck_loop(config))  # only now, because reading the log may take long
            stack.enter_context(_event_log(driver))
            stack.enter_context(Collector(lambda: driver.client_limit.taken).in_force())
            await stack.enter_async_context(watching_memory(driver.node, MemoryFiles(config.memory_limit_bytes)))
            stack.enter_context(watching_machine(driver))
            took_s = time.monotonic() - began
            logs.info("listening", node=config.node, address=config.listen, recovery_s=round(took_s, 4))
            self._warn_of_listeners()
            stack.callback(start_task(self._warn_if_alone(driver)).cancel)
            stack.callback(start_task(self._stop_if_removed(driver)).cancel)
            if self._supervisor is not None:
                stack.callback(start_task(self._stop_when_told(self._supervisor)).cancel)
            await driver.wait_for_incarnation()
            if (
                driver.peers.gate.found.is_set()
                and driver.node.membership.levels.founding
                and await majority_listens(config)
            ):
                await driver.wait_until_founded()
            if driver.failure is None and not self._stop.is_set() and not driver.must_rejoin.is_set():
                self._report_ready()
            await driver.wait()

    async def _warn_if_alone(self, driver: Driver) -> None:
        """Warn if no peer becomes reachable shortly after the start, allowing for nodes that start a little later."""
        loop = asyncio.get_running_loop()
        until = loop.time() + ALONE_S
        while (why := await alone(self._config)) and loop.time() < until:  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(POLL_S)
        if why and not any(link.data for link in driver.peers.statistics()):
            logs.warning("alone", node=self._config.node, message=f"none of the other nodes can be reached: {why}")

    async def _stop_if_removed(self, driver: Driver) -> None:
        """Stop once the node has been removed. Its peers may disconnect it before it has applied the removal."""
        node, own = driver.node, self._folder.node
        while True:
            await asyncio.sleep(REMOVED_S)
            view = node.meta.nodes.view
            if driver.peers.removed or (own <= view.highest and own not in view.nodes):
                break
        if self._supervisor is not None and not self._supervisor.removed():
            return
        what = f"node {own} was removed from the cluster and is stopping; to add it again, join with an empty folder"
        logs.info("removed", node=own, message=what)
        self._stop.set()

    async def _end(self, driver: Driver, serving: asyncio.Task[None]) -> None:
        """Shut down gracefully, or cancel the startup if the node has not started yet."""
        if self._started:
            await driver.stop(self._config.stop_timeout_ms / 1000)
            return
        serving.cancel()
        await asyncio.wait({serving})

    def _warn_of_listeners(self) -> None:
        """Warn if a joined node lacks a Kafka listener that its peers have, since it will lead partitions too."""
        known = joined(self._folder.path)
        theirs = {
            name for one in (known[2] if known else ()) for name in parse_listeners(str(one["kafka"]), what="kafka")
        }
        for name in sorted(theirs - self._config.kafka_listeners.keys()):
            what = f"other nodes have the Kafka listener {name!r}; its clients cannot reach this one: set kafka_listen"
            logs.warning("no-kafka-listener", node=self._config.node, message=what)

    def _report_ready(self) -> None:
        self._notifier.ready(f"node {self._config.node} is listening on {self._config.listen}")
        on_ready, self._on_ready = self._on_ready, None  # once, even if the node starts over
        if on_ready is not None:
            config, folder = self._config, self._folder
            on_ready(
                {
                    "node": config.node,
                    "pid": os.getpid(),
                    "native": str(config.listen_address),
                    "kafka": config.kafka_listen,
                    "cluster": folder.cluster.hex(),
                    "dir": str(folder.path),
                }
            )


@contextlib.contextmanager
def _event_log(driver: Driver) -> Iterator[None]:
    """Copy the node's events, such as takeovers, to the log with their original times."""
    loop = asyncio.get_running_loop()
    node = driver.node.options.node
    timer: asyncio.TimerHandle | None = None

    def move() -> None:
        nonlocal timer
        events = driver.node.events
        while events:
            at, name, group, detail = events.popleft()
            (logs.warning if name in WARNING_EVENTS else logs.info)(
                name, node=node, group=group, detail=detail, monotonic_s=round(at, 6)
            )
        timer = loop.call_later(EVENTS_S, move)

    move()
    try:
        yield
    finally:
        move()
        if timer is not None:
            timer.cancel()


@contextlib.asynccontextmanager
async def _metrics(driver: Driver, config: ServerConfig) -> AsyncIterator[None]:
    # A lazy import would load these in the middle of the first scrape, while the node serves.
    from corgi.base.cluster.address import parse_address
    from corgi.server.job_samples import job_samples
    from corgi.server.metrics import MetricsServer
    from corgi.server.samples import samples
    from corgi.server.scrapers import may_scrape
    from corgi.server.size_samples import size_samples

    def probe(reasons: Callable[[Node], list[str]]) -> Callable[[], list[str]]:
        return lambda: reasons(driver.node) if driver.running else ["the node is starting or has stopped"]

    def stop_reasons(node: Node) -> list[str]:
        driver.tls.refresh()
        return unsafe_to_stop_reasons(node)

    probes: dict[str, Callable[[], list[str]]] = {
        "/livez": list,
        "/readyz": probe(unready_reasons),
        "/safe-to-stop": probe(stop_reasons),
    }

    server = MetricsServer(
        lambda: samples(driver) if driver.running else (),
        stepped=lambda: chain(size_samples(driver.node), job_samples(driver.node)) if driver.running else (),
        probes=probes,
        tls=driver.tls,
        may_scrape=partial(may_scrape, driver),
    )
    await server.listen(parse_address(config.metrics_listen, what="metrics_listen"))
    try:
        yield
    finally:
        await server.close()


def _watch_stdin(patience_s: float) -> None:
    """Stop the process when stdin closes. It uses a thread, so it works while the loop is busy or not yet running."""

    def wait() -> None:
        with contextlib.suppress(OSError):
            while os.read(0, 4096):
                pass
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(patience_s)
        os._exit(1)

    threading.Thread(target=wait, name="corgi-stdin", daemon=True).start()
