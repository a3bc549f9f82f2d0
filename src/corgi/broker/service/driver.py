"""The driver of the node's coroutines: requests and background work that wait more than once (ADR 54).

A coroutine starts at once, and continues in the call that completes the ``Future`` which it awaits. There is no queue
and no clock, so a run is deterministic. After every wait, the driver does what each callback would have to do:

- It restores the owner (``scopes``), so an unexpected exception stops only the coroutine's scope.
- It checks the conditions of the enclosing ``only_while`` and ``while_connected`` blocks, and leaves a block whose
  condition has ended. As in trio, ``except Exception`` does not intercept that, and ``finally`` blocks run.

A future that is already done does not suspend a coroutine, so a loop over such futures could keep the event loop
forever. After WAITS_PER_ITERATION of them in a row, the coroutine continues at the end of the iteration. After
WAITS_MAX it is stuck, which is a bug of its scope.

A ``finally`` block must not wait, and changes only memory: it also runs when a stopped node is garbage collected.

Invariant: no code in a block runs after a wait during which the block's condition has ended.
"""

from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from corgi.base.errors import CorgiError, InvariantError
from corgi.base.ports import ClientSession
from corgi.broker.service.futures import Future
from corgi.broker.service.scopes import Scope, Scopes, is_refusal

WAITS_PER_ITERATION = 1_000
WAITS_MAX = 1_000_000

# Returns None while it holds, and then the exception with which its block ends.
type Condition = Callable[[], BaseException | None]


class Stopped(BaseException):
    """Ends a whole coroutine, because its client has disconnected or its scope has failed."""


class _Stuck(BaseException):
    """Ends a whole coroutine that never has to wait, and never ends."""


class _Interrupted(BaseException):
    """Unwinds a coroutine up to the block of ``condition``, which then raises ``error``."""

    def __init__(self, condition: Condition, error: BaseException) -> None:
        super().__init__()
        self.condition = condition
        self.error = error


class CoroutineDriver:
    """Runs the coroutines of one node. ``later`` schedules a call for the end of the iteration.

    Attributes:
        running: The coroutine whose code is executing.
        unfinished: All coroutines that have not ended, so that none is left to the garbage collector.
    """

    __slots__ = ("_connected", "later", "running", "scopes", "unfinished")

    def __init__(self, later: Callable[[Callable[[], None]], None], scopes: Scopes) -> None:
        self.scopes = scopes
        self.running: Routine[Any] | None = None
        self.unfinished: dict[Routine[Any], None] = {}
        self.later = later
        self._connected: dict[ClientSession, dict[Condition, Routine[Any]]] = {}
        scopes.when_failed = self._scope_failed

    def start[T](self, coroutine: Coroutine[Any, None, T]) -> Future[T]:
        """Run a coroutine up to its first wait, as the current owner, and return its future.

        A CorgiError that it raises is its result, and is dropped if nothing awaits it. Any other exception goes to
        its scope. The future then fails with "timeout", as it does if the coroutine is stopped: its outcome is unknown.
        """
        routine = Routine(self, coroutine)
        self.unfinished[routine] = None
        routine.advance()
        return routine

    def spawn(self, coroutine: Coroutine[Any, None, object]) -> None:
        """Start a coroutine that nothing awaits."""
        _ = self.start(coroutine)

    @contextmanager
    def only_while(self, condition: Condition) -> Iterator[None]:
        """Check ``condition`` after every wait in the block, and raise its exception from the block once it has one."""
        conditions = self.current().conditions
        conditions.append(condition)
        try:
            yield
        except _Interrupted as interruption:
            if interruption.condition is not condition:
                raise
            raise interruption.error from None
        finally:
            conditions.pop()

    @contextmanager
    def while_connected(self, client: ClientSession) -> Iterator[None]:
        """Stop the coroutine as soon as ``client`` disconnects. Do not use it around a write that must be completed."""
        if client.closed:
            raise Stopped
        condition = partial(_stop_if_closed, client)
        watched = self._connected.setdefault(client, {})
        watched[condition] = self.current()
        try:
            with self.only_while(condition):
                yield
        finally:
            del watched[condition]
            if not watched and self._connected.get(client) is watched:
                del self._connected[client]

    def record_write(self) -> None:
        """Record that the running coroutine has stored something that clients can see (``doubts``)."""
        self.current().has_written = True

    def client_closed(self, client: ClientSession) -> None:
        for routine in list(self._connected.pop(client, {}).values()):
            routine.stop()

    def current(self) -> Routine[Any]:
        """Return the coroutine that makes this call."""
        assert self.running is not None, "the caller is not a coroutine of this driver"
        return self.running

    def _scope_failed(self, scope: Scope) -> None:
        """Stop the scope's coroutines, because the exception may have dropped a callback that they wait for."""
        affected = [routine for routine in self.unfinished if routine.owner[0] is scope]
        if affected:
            self.later(partial(_stop_orphans, affected))


class Routine[T](Future[T]):
    """A coroutine that has started, and the future of its result."""

    __slots__ = ("_awaited", "_coroutine", "_driver", "_empty_waits", "conditions", "has_written", "owner")

    def __init__(self, driver: CoroutineDriver, coroutine: Coroutine[Any, None, T]) -> None:
        super().__init__()
        self.owner = driver.scopes.current
        self.conditions: list[Condition] = []  # of the open blocks, the outermost first
        self.has_written = False  # see ``record_write``
        self._driver = driver
        self._coroutine = coroutine
        self._awaited: Future[Any] | None = None
        self._empty_waits = 0  # for futures that were already done, since the last one that was not

    @property
    def awaited(self) -> Future[Any] | None:
        """The future that the coroutine waits for, or None while it executes and after its end."""
        return self._awaited

    @property
    def name(self) -> str:
        """The names of the nested coroutines, up to the one that waits."""
        names = []
        coroutine: Any = self._coroutine
        while hasattr(coroutine, "cr_await"):
            names.append(coroutine.__qualname__)
            coroutine = coroutine.cr_await
        return " > ".join(names)

    def stop(self) -> None:
        """End the coroutine at its current wait. One that is executing continues."""
        if self._awaited is not None:
            self.advance(Stopped())

    def advance(self, thrown: BaseException | None = None) -> None:
        """Run the coroutine until it waits or ends."""
        try:
            self._run_as_owner(thrown)
        except StopIteration as returned:
            del self._driver.unfinished[self]
            value = returned.value
        except Stopped:
            del self._driver.unfinished[self]
            self.fail(_outcome_unknown())
            return
        except _Stuck as stuck:
            del self._driver.unfinished[self]
            bug = InvariantError(f"a coroutine has awaited {WAITS_MAX} results in a row that were already there")
            self._raised(bug.with_traceback(stuck.__traceback__))
            return
        except Exception as error:  # noqa: BLE001 - passed to the scope
            del self._driver.unfinished[self]
            self._raised(error)
            return
        else:
            return
        self.resolve(value)

    def _run_as_owner(self, thrown: BaseException | None) -> None:
        driver = self._driver
        scopes = driver.scopes
        outer_routine = driver.running
        outer_owner = scopes.current
        driver.running = self
        scopes.current = self.owner
        self._awaited = None
        if (scope := self.owner[0]) is not None:
            scope.wake()
        try:
            awaited = self._step(thrown)
            while awaited.done:
                self._empty_waits += 1
                if self._empty_waits > WAITS_MAX:
                    awaited = self._step(_Stuck())
                elif self._empty_waits % WAITS_PER_ITERATION:
                    awaited = self._step(None)
                else:
                    self._awaited = awaited
                    driver.later(partial(self._wake, awaited))
                    return
        finally:
            self.owner = scopes.current  # a block may have entered another scope
            scopes.current = outer_owner
            driver.running = outer_routine
        self._empty_waits = 0
        self._awaited = awaited
        awaited.when_done(self._wake)

    def _step(self, thrown: BaseException | None) -> Future[Any]:
        if thrown is None and self.conditions:
            thrown = self._interruption()
        if thrown is None:
            awaited = self._coroutine.send(None)
        else:
            awaited = self._coroutine.throw(thrown)
        if isinstance(awaited, Future):
            return awaited
        return self._step(InvariantError("a coroutine of the broker may await only a Future"))

    def _interruption(self) -> _Interrupted | None:
        for condition in self.conditions:
            error = condition()
            if error is not None:
                return _Interrupted(condition, error)
        return None

    def _wake(self, future: Future[Any]) -> None:
        if future is self._awaited:  # otherwise the coroutine was stopped meanwhile
            self.advance()

    def _raised(self, error: Exception) -> None:
        if is_refusal(error):
            self.fail(error)
            return
        self._driver.scopes.failed(self.owner, error)
        self.fail(_outcome_unknown())


def _stop_if_closed(client: ClientSession) -> Stopped | None:
    return Stopped() if client.closed else None


def _stop_orphans(routines: list[Routine[Any]]) -> None:
    """Stop these coroutines, except for the requests of clients that the failure has not affected."""
    for routine in routines:
        _, client = routine.owner
        if client is None or client.closed:
            routine.stop()


def _outcome_unknown() -> CorgiError:
    return CorgiError("timeout", "the operation was interrupted, and its outcome is unknown")
