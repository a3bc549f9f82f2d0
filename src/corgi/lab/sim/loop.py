"""An asyncio event loop in virtual time, which lets the whole SDK run in the simulator.

Each loop is one client process. An iteration is an event of the world: it runs the ready callbacks, and those that they
schedule run in the next iteration. A loop can stall like a stopped process. After the run it continues alone until its
coroutines have finished.

The loop has no sockets or threads; the shell provides the links. Tasks have sequential hashes, because asyncio keeps
them in sets. Invariant: the order of callbacks depends only on the world.
"""

import asyncio
import heapq
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import Context
from typing import Any, override

from corgi.lab.sim.world import World

TURN_S = 0.000_02
NOT_ARMED = float("inf")
WIND_UP_TURNS = 20_000


class SimTask[T](asyncio.Task[T]):
    """A task whose hash is its number."""

    def __init__(self, number: int, coro: Coroutine[Any, Any, T], **options: Any) -> None:
        self.number = number  # first, because the base class adds the task to a set
        super().__init__(coro, **options)

    @override
    def __hash__(self) -> int:
        return self.number


class SimLoop(asyncio.BaseEventLoop):
    """The loop. ``fault`` is called with unhandled exceptions. Times are world seconds."""

    def __init__(self, world: World, fault: Callable[[str], None]) -> None:
        super().__init__()
        self._world = world
        self._fault = fault
        self._runnable: deque[asyncio.Handle] = deque()
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._turn_due = False
        self._armed_at = NOT_ARMED
        self._still_until = 0.0
        self._number = 0
        self._tasks: list[SimTask[Any]] = []
        self._over = False
        self._beyond_s = 0.0  # how far this loop has advanced since the run ended
        self.set_task_factory(_numbered_task)

    # ---- the simulator's side

    @contextmanager
    def running(self) -> Iterator[None]:
        """Make this the running loop inside the block."""
        before = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            yield
        finally:
            asyncio._set_running_loop(before)

    def stand_still(self, seconds: float) -> None:
        """Run nothing for a while. Callbacks that become ready wait."""
        self._still_until = max(self._still_until, self._world.now + seconds)

    def wind_up(self, task: asyncio.Task[Any]) -> bool:
        """After the run, advance from timer to timer until the task has ended. Return False if it never does."""
        self._over = True
        self._still_until = 0.0
        for _ in range(WIND_UP_TURNS):
            if task.done() and not self._runnable:
                return True
            self._drop_cancelled()
            if not self._runnable:
                if not self._timers:
                    return False
                self._beyond_s = max(self._beyond_s, self._timers[0][0] - self._world.now)
            self._run_ready()
        return False

    def unretrieved(self) -> list[BaseException | None]:
        """Return the exceptions of tasks that nobody awaited. asyncio reports them only in a garbage collection.

        A task whose done callback has yet to run, such as that of a gather, is still awaited.
        """
        awaited = {id(argument) for handle in self._runnable for argument in handle._args or ()}
        return [task.exception() for task in self._tasks if task._log_traceback and id(task) not in awaited]

    @property
    def still_until(self) -> float:
        """The end of the current or most recent stall."""
        return self._still_until

    # ---- the part of AbstractEventLoop that the SDK uses; the rest concerns sockets

    @override
    def time(self) -> float:
        return self._world.now + self._beyond_s

    @override
    def call_soon[*Ts](
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._runnable.append(handle)
        self._want_turn()
        return handle

    call_soon_threadsafe = call_soon  # a simulated machine has one thread

    @override
    def call_later[*Ts](
        self, delay: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    @override
    def call_at[*Ts](
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        self._number += 1
        heapq.heappush(self._timers, (when, self._number, handle))
        self._arm()
        return handle

    @override
    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    @override
    def create_task[T](
        self,
        coro: Coroutine[Any, Any, T],
        *,
        name: object = None,
        context: Context | None = None,
        eager_start: bool | None = None,
    ) -> asyncio.Task[T]:
        factory: Any = self.get_task_factory()
        start = {} if eager_start is None else {"eager_start": eager_start}  # otherwise the factory decides
        task: asyncio.Task[T] = factory(self, coro, name=str(name), context=context, **start)
        return task

    @override
    def get_debug(self) -> bool:
        return False

    @override
    def set_debug(self, enabled: bool) -> None:
        """Do nothing: debug mode measures real time."""

    @override
    def is_running(self) -> bool:
        return True

    @override
    def is_closed(self) -> bool:
        """Return whether the run is over."""
        return self._over

    @override
    def __del__(self) -> None:
        """Do nothing: there are no resources to release."""

    @override
    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self._over:
            error = context.get("exception")
            self._fault(f"{context.get('message')}: {error!r}")

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing: a cancelled timer is skipped when it is due."""

    # ---- iterations

    def _want_turn(self) -> None:
        if not self._turn_due and not self._over:
            self._turn_due = True
            self._world.after(TURN_S, self._turn)

    def _turn(self) -> None:
        if self._over:
            return
        if self._world.now < self._still_until:
            self._world.at(self._still_until, self._turn)
            return
        self._turn_due = False
        self._run_ready()
        if self._runnable:
            self._want_turn()

    def _run_ready(self) -> None:
        """Run ready callbacks and due timers. Callbacks that they schedule run in the next iteration."""
        now = self.time()
        while self._timers and self._timers[0][0] <= now:
            self._runnable.append(heapq.heappop(self._timers)[2])
        with self.running():
            for _ in range(len(self._runnable)):
                handle = self._runnable.popleft()
                if not handle.cancelled():
                    handle._run()
        self._arm()

    def _arm(self) -> None:
        self._drop_cancelled()
        if self._timers and self._timers[0][0] < self._armed_at and not self._over:
            self._armed_at = self._timers[0][0]
            self._world.at(self._armed_at, self._due, self._armed_at)

    def _due(self, when: float) -> None:
        if when == self._armed_at:
            self._armed_at = NOT_ARMED
            self._want_turn()

    def _drop_cancelled(self) -> None:
        while self._timers and self._timers[0][2].cancelled():
            heapq.heappop(self._timers)


def _numbered_task(loop: Any, coro: Any, **options: Any) -> SimTask[Any]:
    loop._number += 1
    loop._tasks.append(task := SimTask(loop._number, coro, loop=loop, **options))
    return task
