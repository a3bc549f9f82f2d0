"""Background tasks: generators that run in the delivery schedule, a bounded amount in each event loop iteration."""

from collections.abc import Callable, Generator, Sequence

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ports import ClientSession, Message
from corgi.broker.service.futures import Future
from corgi.core.delivery.turns import Job, Turn

# A task yields the cost of the step it just took, in bytes of the schedule's budget, or WAIT to sleep until it is
# woken. It may be woken for any reason, so it checks again what it was waiting for.
type Steps[T] = Generator[int | None, None, T]
WAIT = None


class NoClient:
    """The client of a job that serves no single connection. It is never slow and never closes."""

    closed = False

    def reply(self, correlation: int, response: Message, payload: Sequence[Buffer] = ()) -> None: ...

    def push(self, message: Message, payload: Sequence[Buffer]) -> None: ...

    def buffered(self) -> int:
        return 0

    def fail(self, error: CorgiError) -> None: ...


class Task:
    """Runs ``steps(task)`` until it returns or is cancelled. ``failed`` receives any exception that it raises."""

    __slots__ = ("_failed", "_running", "_steps", "_wake", "client", "done", "queued", "urgent")

    def __init__(
        self,
        steps: Callable[[Task], Steps[None]],
        wake: Callable[[Job], None],
        failed: Callable[[Exception], None],
        *,
        urgent: bool = False,
        client: ClientSession | None = None,
    ) -> None:
        """A task with a ``client`` pauses while that client does not read, and stops running when it disconnects."""
        self.client: ClientSession = NoClient() if client is None else client
        self.queued = False
        self.urgent = urgent
        self.done = False
        self._running = False
        self._wake = wake
        self._failed = failed
        self._steps = steps(self)
        wake(self)

    def wake(self) -> None:
        if not self.done:
            self._wake(self)

    value_ready = wake

    def cancel(self) -> None:
        self.done = True
        if not self._running:
            self._steps.close()

    def parked(self) -> None: ...

    def run(self, turn: Turn) -> bool:
        """Take one step, and return whether another can follow at once."""
        if self.done:
            return False
        self._running = True
        try:
            cost = next(self._steps)
        except StopIteration:
            self.done = True
            return False
        except Exception as error:  # noqa: BLE001 - a task builds derived state, which its owner can rebuild
            self.done = True
            self._failed(error)
            return False
        finally:
            self._running = False
        if cost is WAIT:
            return False
        turn.spend(1, cost)
        return True


def run_task[T](steps: Callable[[Task], Steps[T]], wake: Callable[[Job], None], *, urgent: bool = False) -> Future[T]:
    """Start a task for a coroutine. The future has what ``steps`` returns or raises."""
    future: Future[T] = Future()

    def reporting(task: Task) -> Steps[None]:
        future.resolve((yield from steps(task)))

    def failed(error: Exception) -> None:
        if future.done:  # the coroutine has continued, and its scope could not contain this exception
            raise error
        future.fail(error)

    Task(reporting, wake, failed, urgent=urgent)
    return future
