"""Client processes that use the whole SDK, each with one event loop, one shell and one main coroutine.

A machine can be killed (its connections close), vanish (the nodes notice nothing), or stall. A dead machine no longer
affects the nodes or the history, and its coroutines are cancelled immediately.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, override

from corgi.base.errors import CorgiError
from corgi.client.core.client import Client
from corgi.client.core.links import Address, Answer, Done
from corgi.client.core.options import ClientOptions
from corgi.client.tasks import start_task
from corgi.client.transport.shell import Shell
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.sdk import (
    BATCH_BYTES,
    DIAL_S,
    PREFETCH_BYTES,
    PUBLISH_TIMEOUT_S,
    REQUEST_BYTES,
    REQUEST_TIMEOUT_S,
    SimLink,
)
from corgi.lab.sim.clients.sessions import SimSession
from corgi.lab.sim.cluster import address_of, node_at
from corgi.lab.sim.loop import SimLoop
from corgi.lab.sim.world import WALL_AT_ZERO_MS, World
from corgi.wire.messages import WireMessage

CLIENT_FAILED = "client-failed"
RESTART_S = 0.3

Program = Callable[["Machine"], Awaitable[None]]
Handler = Callable[[Any], Awaitable[Any]]


class SimulatedError(Exception):
    """The failure that a handler raises on purpose."""


class LoopLink(SimLink):
    """A link that delivers responses through the machine's loop, where they wait during a stall."""

    __slots__ = ("machine", "session")

    def __init__(self, shell: SimShell, connect: Callable[[SimLink], SimSession | None]) -> None:
        super().__init__(shell, connect)
        self.machine = shell.machine
        self.session = self._session

    @override
    def request(self, message: WireMessage, payload: Any, done: Done) -> None:
        machine = self.machine
        machine.asked(message)

        def answered(answer: Answer, body: memoryview) -> None:
            machine.saw(message, answer)
            done(answer, body)

        if machine.loop.still_until > machine.world.now:  # the stall began in this iteration
            machine.take(partial(SimLink.request, self, message, payload, answered))
        else:
            super().request(message, payload, answered)

    @override
    def answered(self, session: SimSession, correlation: int, reply: WireMessage, payload: bytes) -> None:
        self.machine.take(partial(SimLink.answered, self, session, correlation, reply, payload))

    @override
    def pushed(self, session: SimSession, message: WireMessage, payload: bytes) -> None:
        self.machine.take(partial(SimLink.pushed, self, session, message, payload))

    @override
    def disconnected(self, session: SimSession) -> None:
        self.machine.take(partial(SimLink.disconnected, self, session))


class SimShell(Shell):
    """The SDK's shell with simulated links instead of sockets."""

    def __init__(self, machine: Machine, options: ClientOptions, seeds: list[Address]) -> None:
        chance = machine.chance
        super().__init__(
            options,
            seeds,
            chance=chance.random,
            token=lambda: f"{chance.getrandbits(64):016x}",
            wall=lambda: WALL_AT_ZERO_MS / 1000 + machine.world.now,
            process_name=machine.name,
        )
        self.machine = machine
        self.name = machine.name
        self.links: list[LoopLink] = []

    @property
    def world(self) -> World:
        return self.machine.world

    @property
    def client(self) -> Client:
        return self.core

    def now(self) -> float:
        return self.loop.time()

    def soon(self, call: Callable[..., None], *arguments: object) -> None:
        self.loop.call_soon(self._then_wake, call, arguments)

    def _then_wake(self, call: Callable[..., None], arguments: tuple[object, ...]) -> None:
        call(*arguments)
        self.wake()

    @override
    def dial(self, address: Address) -> None:
        self.loop.call_later(DIAL_S * (0.5 + self.chance()), self._dialed, address)

    def _dialed(self, address: Address) -> None:
        if not self.machine.alive or self.core.closed:
            self.core.dial_failed(address, CorgiError("unreachable", "the client is closed"))
            return
        link = LoopLink(self, partial(self.machine.context.connections.connect, node_at(address.port)))
        if link.up:
            self.links = [*(other for other in self.links if other.up), link]
        link.report_dialed(address)

    @override
    def fail(self, fault: Exception) -> None:
        self.machine.failed(f"internal error in the SDK: {fault!r}")
        self.core.fail(CorgiError("internal-error", repr(fault)))


class Machine:
    """One run of a client process. ``program`` gets a connected ``shell``, and ``ended`` is called when it returns."""

    def __init__(self, context: RunContext, name: str, program: Program, ended: Callable[[Machine], None]) -> None:
        self.context = context
        self.world = context.world
        self.name = name
        self.chance = context.world.stream(f"machine/{name}")
        self.alive = True
        self.asked: Callable[[WireMessage], None] = lambda _: None  # called for each request
        self.saw: Callable[[WireMessage, Answer], None] = lambda *_: None  # called for each response
        self._program = program
        self._ended = ended
        self.loop = SimLoop(self.world, self.failed)
        options = ClientOptions(
            publish_timeout_s=PUBLISH_TIMEOUT_S,
            request_timeout_s=REQUEST_TIMEOUT_S,
            connect_timeout_s=2.0,
            prefetch_bytes=PREFETCH_BYTES,
            batch_bytes=BATCH_BYTES,
            request_bytes=REQUEST_BYTES,
        )
        seeds = [Address(*address_of(node)) for node in context.nodes]
        with self.loop.running():
            self.stop = asyncio.Event()
            self.shell = SimShell(self, options, seeds)
            self._task = start_task(self._live(), loop=self.loop)
        self._task.add_done_callback(self._over)

    def checked(self, handler: Handler) -> Handler:
        """Wrap a message handler so that a bug in it fails the run. The SDK would retry and dead-letter the message."""

        async def handle(message: Any) -> Any:
            try:
                return await handler(message)
            except SimulatedError, CorgiError:
                raise
            except Exception as error:
                self.failed(f"its handler raised {error!r}")
                raise

        return handle

    # ---- faults and shutdown

    def ask_to_stop(self) -> None:
        """Request a graceful shutdown, like SIGTERM."""
        self.loop.call_soon(self.stop.set)

    def kill(self, *, silently: bool) -> None:
        """Kill the process. With ``silently`` the whole computer disappears, so its connections still look alive."""
        if not self.alive:
            return
        self.alive = False
        for link in self.shell.links:
            if link.session is not None:
                if silently:
                    link.session.vanish()
                else:
                    link.session.close()
        self.loop.call_soon(self.shell.core.close)
        self.loop.call_soon(self._task.cancel)

    def wind_up(self) -> None:
        """Finish every coroutine after the run."""
        self.kill(silently=True)
        if not self.loop.wind_up(self._task):
            raise AssertionError(f"{self.name} does not finish")

    # ---- internals

    def take(self, call: Callable[[], None]) -> None:
        """Deliver an external event to the loop."""
        if self.alive:
            self.loop.call_soon(call)

    def failed(self, text: str) -> None:
        if self.alive:
            self.context.violate(CLIENT_FAILED, f"{self.name}: {text}")

    async def _live(self) -> None:
        while True:
            try:
                await self.shell.start()
                break
            except CorgiError as error:
                if not self.alive:
                    return
                self.world.note(self.name, f"is not connected: {error}")
                await asyncio.sleep(RESTART_S)
        try:
            await self._program(self)
        finally:
            self.shell.core.close()

    def _over(self, task: asyncio.Task[None]) -> None:
        self.context.tally.judge(CLIENT_FAILED)
        if task.cancelled():
            self.failed("its program was cancelled")
            return
        error = task.exception()
        if error is not None:
            self.failed(f"its program raised {error!r}")
        for lost in self.loop.unretrieved():
            self.failed(f"one of its tasks raised {lost!r}")
        if self.alive:
            self.alive = False
            self._ended(self)
