"""Simulated nodes and client processes, for the fixture in virtual_time.py."""

import asyncio
import sys
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Self

import pytest

from corgi.base import levels, limits
from corgi.broker.node.node import Node
from corgi.client.corgi import Connecting
from corgi.lab.sim.clients.machines import CLIENT_FAILED
from corgi.lab.sim.clients.sessions import Connections
from corgi.lab.sim.cluster import Cluster, ClusterOptions, address_of
from corgi.lab.sim.loop import SimLoop
from corgi.lab.sim.world import WALL_AT_ZERO_MS, World
from virtual_transport import VirtualShell
from waiting import eventually

# A coroutine hangs if it exceeds either limit. An idle cluster reaches the first, and a busy one the second.
HANG_S = 2 * 3600.0
HANG_EVENTS = 300_000
STEP_S = 0.1  # between checks of whether a coroutine has ended
DEFAULTS = {
    "nodes": 1,
    "clock_skew": False,
    "segment_bytes": 2 * limits.MIB,  # which limits the size of a batch
    "value_bytes_max": limits.MIB // 2,
    "tail_bytes_max": limits.TAIL_BYTES_MAX,
    "flight_bytes_max": limits.FLIGHT_BYTES_MAX,
    "small_bytes": limits.SMALL_BYTES,
}


class VirtualCluster:
    """A cluster whose behaviour depends only on its seed. The simulator checks its invariants throughout.

    Attributes:
        servers: The addresses for ``corgi.connect``.
        nodes: The simulator's cluster, with ``kill``, ``stop``, ``start``, ``pause`` and ``resume`` for a node number.
    """

    def __init__(self, seed: int = 1, **options: Any) -> None:
        self.world = World(seed)
        self.nodes = Cluster(self.world, ClusterOptions(**DEFAULTS | options))
        self.servers = ",".join(f"{host}:{port}" for host, port in map(address_of, self.nodes.members))
        self._connections = Connections(self.nodes)
        self._shells: list[VirtualShell] = []
        self._loops: list[SimLoop] = []
        self._main = self._new_loop()
        self._leapt_s = 0.0

    @contextmanager
    def running(self) -> Iterator[Self]:
        """Start the nodes and route ``corgi.connect`` to them. At the end, close all clients and cancel all tasks."""

        def make_shell(connecting: Connecting) -> VirtualShell:
            return self._new_shell(connecting)

        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(finalizer=self._main._asyncgen_finalizer_hook)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Connecting, "_make_shell", make_shell)
            try:
                self.nodes.start_all()
                self.run(eventually(self._is_ready))
                yield self
            finally:
                finished = [
                    loop.wind_up(loop.create_task(self._end_process(), eager_start=False)) for loop in self._loops
                ]
                sys.set_asyncgen_hooks(*hooks)
        assert all(finished), "a task ignores its cancellation"

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Advance the time until a coroutine ends, and return its result."""
        __tracebackhide__ = True
        task = self._main.create_task(coroutine, eager_start=False)
        began = self.now - self._leapt_s
        events_max = self.world.events + HANG_EVENTS
        while not task.done():
            halted = self.world.run(self.now + STEP_S, events_max)
            if violations := self.nodes.findings.violations:
                pytest.fail("\n".join(map(str, violations)))
            if halted or self.now - self._leapt_s - began > HANG_S:
                stack = "\n".join(_await_stack(coroutine))
                pytest.fail(f"the test hangs after {self.now - began:.0f} s of virtual time:\n{stack}")
        return task.result()

    @property
    def now(self) -> float:
        """The monotonic time in seconds."""
        return self.world.now

    def wall(self) -> float:
        """Return the Unix time of the nodes and clients."""
        return WALL_AT_ZERO_MS / 1000 + self.now

    def spawn(self, coroutine: Coroutine[Any, Any, Any]) -> asyncio.Future[Any]:
        """Run a coroutine in another client process, and return its outcome. It must make its own connections."""
        outcome = asyncio.run_coroutine_threadsafe(coroutine, self._new_loop())
        return asyncio.wrap_future(outcome, loop=self._main)

    def outage(self, seconds: float = 0.0) -> None:
        """Kill all nodes now, and start them after this time. The call does not wait."""
        for node in self.nodes.up():
            self.nodes.kill(node)
        if seconds:
            self.world.after(seconds, self.nodes.start_all)
        else:
            self.nodes.start_all()

    def stall(self, seconds: float) -> None:
        """Block the calling process, like a suspended one. The nodes and the other processes continue."""
        loop = asyncio.get_running_loop()
        task = asyncio.current_task()
        loop.stand_still(seconds + 1e-9)  # so that its next iteration does not begin inside this one
        asyncio._leave_task(loop, task)  # since Python 3.14, a thread has one current task for all its loops
        try:
            self.world.run(self.now + seconds, self.world.events + HANG_EVENTS)
        finally:
            asyncio._enter_task(loop, task)

    def leap(self, seconds: float) -> None:
        """Let time pass at no cost, as if all machines stalled. The events that became due then run in their order."""
        events = sorted(self.world._queue)
        self.world._queue.clear()
        self.world.now += seconds
        self._leapt_s += seconds
        for when, _, call, arguments in events:
            self.world.at(when, call, *arguments)

    def cut_off(self, node: int) -> None:
        """Disconnect a node from the other nodes and from all clients, until ``heal``."""
        self._connections.unreachable.add(node)
        self._connections.cut(node)
        for other in self.nodes.members:
            self.nodes.network.block(node, other)
            self.nodes.network.block(other, node)

    def heal(self) -> None:
        self._connections.unreachable.clear()
        self.nodes.network.unblock_all()

    def _is_ready(self) -> bool:
        processes = map(self.nodes.process_of, self.nodes.members)
        return all(process and _has_newest_level(process.node) for process in processes)

    def _new_loop(self) -> SimLoop:
        loop = SimLoop(self.world, partial(self.nodes.findings.violate, CLIENT_FAILED))
        self._loops.append(loop)
        return loop

    def _new_shell(self, connecting: Connecting) -> VirtualShell:
        assert asyncio.get_running_loop() in self._loops, "threads and asynchronous fixtures have no virtual time"
        name = f"client-{len(self._shells) + 1}"
        chance = self.world.stream(name)
        shell = VirtualShell(
            self._connections,
            connecting._options,
            connecting._endpoint.addresses,
            chance=chance.random,
            token=lambda: chance.randbytes(8).hex(),
            wall=self.wall,
            process_name=connecting._name or name,
        )
        self._shells.append(shell)
        return shell

    async def _end_process(self) -> None:
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        for shell in self._shells:
            if shell.loop is asyncio.get_running_loop():
                await shell.close()
        await asyncio.gather(*tasks, return_exceptions=True)


def _has_newest_level(node: Node) -> bool:
    return all(group.level == levels.NEWEST for group in node.groups if not group.is_absent)


def _await_stack(coroutine: Any) -> Iterator[str]:
    while frame := getattr(coroutine, "cr_frame", None):
        yield f"  {frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_name}"
        coroutine = coroutine.cr_await
