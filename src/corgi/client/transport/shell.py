"""The asyncio driver of the client core: dials, keeps one timer, and flushes at the end of each loop iteration."""

import asyncio
import contextlib
import logging
import os
import random
import socket
import time
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from importlib import import_module
from typing import ClassVar

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.support.formatting import plural
from corgi.client.core.client import Client
from corgi.client.core.links import Address
from corgi.client.core.options import ClientOptions
from corgi.client.core.queue_workers import QueueWorkers
from corgi.client.tasks import start_task
from corgi.client.transport.connection import Connection
from corgi.client.transport.dialing import Connector, hand_to_loop
from corgi.client.transport.faults import error_of, guarded
from corgi.client.transport.unobserved import UnobservedFailures
from corgi.wire.group_bounds import NAME_CHARS_MAX
from corgi.wire.receiver import Scratch
lazy from corgi.client.transport.token_cache import TokenCache

logger = logging.getLogger("corgi.client")
SEEDS_S = 0.250  # how long to wait for the other seeds, to check that all belong to one cluster
LATE_S = 0.020  # a timer this late indicates a stalled event loop
SHORT_FLUSH_S = 2.0  # for published messages, when an exception ends the client
FINISH_TIMEOUT_S = 5.0  # time allowed for in-flight work when the event loop shuts down
STALL_WARNING_S = 3.0  # a stall this long is logged, because it delays group heartbeats
UNREACHABLE_WARNING_S = 5.0  # how long all nodes must be unreachable before a warning

LOOP_HINT = "connect once per event loop or asyncio.run(), or use corgi.connect_sync(), which works program-wide"
_scratches: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, Scratch] = weakref.WeakKeyDictionary()
_processes: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, int] = weakref.WeakKeyDictionary()


class LoopClock:
    """The event loop's clock."""

    __slots__ = ("now",)

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.now = loop.time


class Shell:
    """Runs one client in one event loop. Not thread-safe.

    ``on_close`` holds the callbacks to await during a graceful close, and ``on_disconnect`` those for any close.
    A handler's lookup of a topic's key first awaits those in ``before_lookup``.
    """

    test_clocks: ClassVar[dict[tuple[Address, ...], Callable[[], float]]] = {}  # the ``wall`` for a test's broker
    embedded: ClassVar[set[Address]] = set()  # the brokers that run in this process

    def __init__(
        self,
        options: ClientOptions,
        seeds: Sequence[Address],
        *,
        chance: Callable[[], float] = random.random,
        token: Callable[[], str] = lambda: os.urandom(8).hex(),
        wall: Callable[[], float] = time.time,
        process_name: str = "",
        encrypt: Callable[[Connection, str], asyncio.BaseProtocol] = lambda connection, _: connection,
    ) -> None:
        """``token`` returns a unique name, and ``wall`` the Unix time for record timestamps.

        ``process_name`` identifies this process to operators. It defaults to the host name and process id.
        ``encrypt`` returns the protocol that carries a connection to a host.
        """
        self.seeds = seeds
        self.loop = asyncio.get_running_loop()
        _processes[self.loop] = os.getpid()
        self.precise_time = _precise_clock(self.loop)  # any thread may call it
        self.options = options
        self.chance = chance
        self.token = token
        self.tokens: TokenCache | None = None  # set if the client logs in with tokens from a source
        self.wall = wall
        self.encrypt = encrypt
        name = process_name or f"{socket.gethostname()}-{os.getpid()}"
        self.process_name = name.encode(errors="replace").decode()  # a host name may contain any bytes
        self.dirty: dict[Connection, None] = {}  # links with pending output
        self._connections: dict[Connection, None] = {}
        self._connector = Connector()
        self._dials: set[asyncio.Task[None]] = set()
        self._scratch = _scratch_of(self.loop)
        self._timer: asyncio.TimerHandle | None = None
        self._due_at = 0.0  # the timer's deadline; uvloop's handle does not report one that has passed
        self._armed_at = 0.0  # can be later than the deadline, if a part of the core was idle
        self._turn_due = False
        self._ending: list[Callable[[], None]] = []
        self._closed = asyncio.Event()
        self._started = False
        self.on_close: dict[Callable[[], Awaitable[None]], None] = {}
        self.before_lookup: dict[Callable[[TopicId, bytes], Awaitable[None]], None] = {}
        self.on_disconnect: dict[Callable[[], Awaitable[None]], None] = {}
        self.waiting: set[str] = set()  # consumer groups whose idle member has been explained in the log
        self.sibling: Callable[[], Shell] | None = None  # creates a client like this one, in the calling event loop
        self.unobserved = UnobservedFailures(self.loop)
        self._life: AsyncGenerator[None] | None = None
        self._unreachable_since: float | None = None  # since when no node has been reachable
        self._causes_logged: set[str] = set()  # the error codes of this outage
        self._refusal_logged = False
        self.core = Client(
            options,
            seeds,
            clock=LoopClock(self.loop),
            chance=chance,
            dialer=self,
            wake=self.wake,
            name=self.process_name,
        )
        self.core.queue_workers.wall_offset_s = wall() - self.precise_time()
        introduce(self.core.queue_workers)
        self.core.on_replaced = lambda error: logger.warning("%s; pending calls and consumers end", error.message)
        self.core.requests.on_consumer_waits = _warn_of_waiting

    @property
    def is_embedded(self) -> bool:
        return not self.embedded.isdisjoint(self.seeds)

    async def start(self) -> None:
        """Connect, and return once the cluster metadata is known.

        Raises CorgiError "unreachable", a node's handshake error, or "wrong-cluster" if the seeds disagree.
        """
        self.core.start()
        self.wake()
        try:
            async with asyncio.timeout(self.options.connect_timeout_s):
                await self.until(self.core.when_ready)
        except TimeoutError:
            raise self.core.unreachable() from None
        if not self.core.ready:
            raise self.core.unreachable()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SEEDS_S):
                await self.until(self.core.when_seeds_answered)
        if self.core.disagreement is not None:
            raise self.core.disagreement
        self._started = True

    async def close_with_loop(self) -> None:
        """Close gracefully when the event loop shuts down, and log publish failures that are never observed."""
        self.core.producer.unobserved = self.unobserved.add
        self._life = self._live()
        await anext(self._life)

    def greeted(self) -> None:
        """After a late handshake, warn if it shows that the seeds belong to different clusters."""
        if self._started and self.core.disagreement is not None:
            self._started = False  # warn only once
            logger.warning("%s; %s stays in use", self.core.disagreement, self.core.routing.cluster)

    async def finish(self) -> None:
        """Wait for in-flight work: group consumers commit, and published messages get their results."""
        await asyncio.gather(*[part() for part in list(self.on_close)])
        await self._await_publishes()

    async def flush_after(self, error: BaseException) -> None:
        """Wait briefly for published messages, while ``error`` ends the client. Note those that are left on it."""
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SHORT_FLUSH_S):
                    await self._await_publishes()
        finally:
            if left := sum([outcome.count for outcome in self.core.producer.unfinished() if outcome.awaited]):
                text = f"Corgi's client was closed with {plural(left, 'published message')} that may not be stored"
                error.add_note(text)
                logger.error(text)

    async def _await_publishes(self) -> None:
        for outcome in self.core.producer.unfinished():
            if outcome.awaited:
                await self.until(outcome.when_done)

    async def close(self, error: CorgiError | None = None) -> None:
        """Fail all pending operations and close all links, without flushing the sockets.

        Later calls fail with ``error``.
        """
        self.core.close(error)
        self._finish_turn()
        for connection in list(self._connections):
            connection.close()
        for disconnect in list(self.on_disconnect):
            await disconnect()
        if self.tokens is not None:
            self.tokens.close()
        for task in list(self._dials):
            task.cancel()
        if self._dials:
            await asyncio.wait(list(self._dials))
        while self._connections:
            self._closed.clear()
            await self._closed.wait()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.unobserved.closed = True
        self.unobserved.report()
        life, self._life = self._life, None
        if life is not None:
            await life.aclose()

    async def _live(self) -> AsyncGenerator[None]:
        """Close a client that is still open when its event loop shuts down.

        ``asyncio.run`` finalises all asynchronous generators, including this one, before it closes the loop.
        """
        try:
            yield
        finally:
            self._life = None
            if not self.core.closed:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(FINISH_TIMEOUT_S):
                        await self.finish()
                await self.close(_loop_ended())

    def check_loop(self) -> None:
        """Raise "invalid-argument" if called from another event loop, or "closed" if the client's loop has ended.

        A caller in another loop would never be woken.
        """
        if asyncio.get_running_loop() is self.loop or self.core.closed:
            return
        if not self.loop.is_closed():
            raise CorgiError("invalid-argument", "this client belongs to another event loop", hint=LOOP_HINT)
        with contextlib.suppress(RuntimeError):  # connections cannot be closed without their loop
            self.core.close(_loop_ended())
        raise _loop_ended()

    async def until(self, register: Callable[[Callable[[], None]], object]) -> None:
        """Wait until the callback passed to ``register`` is called."""
        self.check_loop()
        future: asyncio.Future[None] = self.loop.create_future()

        def done() -> None:
            if not future.done():
                future.set_result(None)

        register(done)
        await future

    def wake(self) -> None:
        """Request a flush at the end of this loop iteration."""
        if not self._turn_due and not self.loop.is_closed():
            self._turn_due = True
            self.loop.call_soon(self._finish_turn)

    def before_end(self, call: Callable[[], None]) -> None:
        """Run ``call`` at the end of this loop iteration, before the flush."""
        self._ending.append(call)
        self.wake()

    # The Dialer interface

    def dial(self, address: Address) -> None:
        task = start_task(self._dial(address), loop=self.loop)
        self._dials.add(task)
        task.add_done_callback(self._dials.discard)

    async def _dial(self, address: Address) -> None:
        connection = Connection(self, address, self._scratch)
        try:
            protocol = self.encrypt(connection, address.host)
            async with asyncio.timeout(self.options.connect_timeout_s):
                sock = await self._connector.connect(address.host, address.port)
                try:
                    await hand_to_loop(sock, protocol)
                except asyncio.CancelledError:
                    if connection in self._connections:
                        connection.abandon()
                    raise
        except TimeoutError:
            self._dial_failed(address, CorgiError("unreachable", "the connection attempt timed out"))
        except OSError as error:
            reason = os.strerror(error.errno) if isinstance(error, ConnectionError) and error.errno else error.strerror
            self._dial_failed(address, CorgiError("unreachable", reason or str(error)))
        except UnicodeError as error:
            self._dial_failed(address, CorgiError("unreachable", f"invalid host name: {error}"))

    @guarded
    def _dial_failed(self, address: Address, error: CorgiError) -> None:
        self.core.dial_failed(address, error)
        self.wake()

    def opened(self, connection: Connection) -> None:
        """Register a new connection, before its handshake."""
        self._connections[connection] = None
        if self.core.closed:
            connection.close()

    def lost(self, connection: Connection) -> None:
        """Unregister a closed connection."""
        self._connections.pop(connection, None)
        self.dirty.pop(connection, None)
        self._closed.set()

    def fail(self, fault: Exception) -> None:
        """Log an internal error and fail all pending calls."""
        logger.critical("the client failed with an internal error; please report this", exc_info=fault)
        self.core.fail(error_of(fault))
        for task in self._dials:
            task.cancel()

    # Flushing and timers

    @guarded
    def _finish_turn(self) -> None:
        ending, self._ending = self._ending, []
        try:
            for call in ending:
                call()
        finally:
            self._turn_due = False
        if self._ending:
            self.wake()
        self.core.flush()
        dirty, self.dirty = self.dirty, {}
        for connection in dirty:
            connection.write()
        self._arm()

    def _arm(self) -> None:
        """Set the timer to the earliest deadline. A timer that fires early is harmless."""
        deadline = None if self.core.closed else self.core.next_deadline()
        if deadline is None:
            return
        if self._timer is not None:
            if self._due_at <= deadline:
                return
            self._timer.cancel()
        self._due_at, self._armed_at = deadline, self.loop.time()
        self._timer = self.loop.call_at(deadline, self._due)

    @guarded
    def _due(self) -> None:
        lateness = 0.0 if self._timer is None else self.loop.time() - self._due_at
        blocked_s = min(lateness, self.loop.time() - self._armed_at)
        self._timer = None
        if blocked_s > STALL_WARNING_S and self.core.memberships.next_deadline() is not None:
            logger.warning(
                "the event loop was blocked for %.1f s: move blocking calls such as time.sleep to asyncio.to_thread",
                blocked_s,
            )
        if lateness > LATE_S:
            # The loop was blocked. Read the pending input first, so that nodes are not suspected of being silent.
            self.loop.call_soon(self.loop.call_soon, self._advance)
        else:
            self._advance()

    @guarded
    def _advance(self) -> None:
        self.core.advance()
        self.wake()
        if self._life is not None:
            self._watch()

    def _watch(self) -> None:
        """Log when all nodes become unreachable and when one returns, since consumers wait indefinitely."""
        now = self.loop.time()
        if self.core.routing.links:
            if (refusals := self.core.refusals()) and not self._refusal_logged:
                logger.warning("a node refuses this client, which cannot consume its partitions: %s", refusals[0])
            self._refusal_logged = bool(refusals)
            if self._causes_logged:
                logger.warning("a node is reachable again")
            self._unreachable_since = None
            self._causes_logged.clear()
        elif self._unreachable_since is None:
            self._unreachable_since = now
        elif not self.core.closed and now - self._unreachable_since >= UNREACHABLE_WARNING_S:
            cause = self.core.unreachable()
            if cause.code not in self._causes_logged:
                self._causes_logged.add(cause.code)
                logger.warning("%s; consumers are waiting to reconnect", cause.message)


def check_process(loop: asyncio.AbstractEventLoop) -> None:
    """Raise "closed" if the event loop of a client was inherited through a fork, so that nothing runs it."""
    if _processes.get(loop, os.getpid()) != os.getpid():
        raise inherited_error()


def inherited_error() -> CorgiError:
    return CorgiError("closed", "this client belongs to the parent process", hint="connect after forking")


def introduce(workers: QueueWorkers) -> None:
    """Have a client's workers report the host and the release of this process."""
    workers.host = socket.gethostname().encode(errors="replace").decode()[:NAME_CHARS_MAX]
    workers.release = import_module("corgi").__version__  # an import statement would form a cycle


def _precise_clock(loop: asyncio.AbstractEventLoop) -> Callable[[], float]:
    """Return a clock that advances within a loop iteration. The clock of uvloop does not."""
    standard = getattr(loop.time, "__func__", None) is asyncio.BaseEventLoop.time  # saves a call per reading
    return time.monotonic if standard or type(loop).__module__.startswith("uvloop") else loop.time


def _scratch_of(loop: asyncio.AbstractEventLoop) -> Scratch:
    """Return the read buffer that all clients of an event loop share. A gateway has thousands of clients."""
    if loop not in _scratches:
        _scratches[loop] = Scratch()
    return _scratches[loop]


def _loop_ended() -> CorgiError:
    return CorgiError("closed", "the client is closed: its event loop has ended", hint=LOOP_HINT)


def _warn_of_waiting(error: CorgiError) -> None:
    if error.code == "disk-full":
        logger.warning("a consumer waits for disk space: %s", error)
    elif error.code == "topic-full":
        logger.warning("a consumer waits until its results fit: %s", error)
    else:
        logger.warning("a consumer waits, because its node is at a limit; see corgi status: %s", error)
