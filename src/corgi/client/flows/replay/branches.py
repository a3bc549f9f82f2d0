"""The branches of one attempt: its function, and the tasks and threads that this starts outside its steps.

A task factory wraps each such task's coroutine, so every resumption of a branch is seen, with what it awaits next.
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Protocol, override

thread_branch: ContextVar[Branch | None] = ContextVar("corgi_thread_branch", default=None)  # of a ``job.sync`` call


class _Running(threading.local):
    branch: Branch | None = None


_running = _Running()


class Branch:
    """One task or thread.

    Attributes:
        coroutine: That of a task, or None for a thread.
        awaited: The future that the task has yielded last.
        in_operation: Whether it is inside a step, a call or a wait. The tasks that it starts there are no branches.
        is_parked: Whether it waits for the flow, and nothing else.
        seen: The failures and cancellations that it or a descendant has received, or its parent before it began.
    """

    __slots__ = ("awaited", "coroutine", "in_operation", "is_parked", "is_thread", "owner", "parent", "seen", "task")

    def __init__(self, owner: Branches, parent: Branch | None) -> None:
        self.owner = owner
        self.parent = parent
        self.coroutine: Coroutine[Any, Any, Any] | None = None
        self.task: asyncio.Future[Any] | None = None
        self.awaited: object = None
        self.in_operation = self.is_parked = self.is_thread = False
        self.seen: list[Any] = [] if parent is None else parent.seen.copy()

    def with_ancestors(self) -> Iterator[Branch]:
        branch: Branch | None = self
        while branch is not None:
            yield branch
            branch = branch.parent


class Watcher(Protocol):
    def continues(self, branch: Branch) -> None: ...

    def pauses(self, branch: Branch) -> None: ...


class Branches:
    """It belongs to the worker's event loop.

    Attributes:
        live: The branches that are known from their start to their end.
        tasks: The tasks among them.
        changed: Called whenever one of them has run.
        ended: Called with each one that has seen setbacks and ends, and with whether it has returned.
        watcher: If set, it is told whenever one of them continues, and when it pauses again.
    """

    def __init__(self) -> None:
        self.root = Branch(self, None)
        self.live: dict[Branch, None] = {}
        self.tasks: set[asyncio.Future[Any]] = set()
        self.changed: Callable[[], None] = _nothing
        self.ended: Callable[[Branch, bool], None] = _nothing
        self.watcher: Watcher | None = None
        self._foreign: dict[object, tuple[Branch, Callable[[], bool]]] = {}

    @property
    def has_foreign_threads(self) -> bool:
        """Whether a thread that the function has started by itself has taken a step, and may take another."""
        self._foreign = {key: (branch, is_alive) for key, (branch, is_alive) in self._foreign.items() if is_alive()}
        return bool(self._foreign)

    def current(self) -> Branch:
        """Return the caller's branch. A hook, or a task that the factory has not seen, gets one that is not live."""
        branch = thread_branch.get() or _running.branch
        return branch if branch is not None and branch.owner is self else Branch(self, self.root)

    def foreign(self, key: object, is_alive: Callable[[], bool]) -> Branch:
        """Return the branch of a thread, or of one piece of work in a pool. What it follows from is not known."""
        if key not in self._foreign:
            self._foreign[key] = Branch(self, self.root), is_alive
            self._foreign[key][0].seen = []
        return self._foreign[key][0]

    def begin(self, branch: Branch) -> Branch:
        self.live[branch] = None
        return branch

    def end(self, branch: Branch, *, has_returned: bool) -> None:
        self.live.pop(branch, None)
        self.tasks.discard(branch.task)
        if branch.seen:
            self.ended(branch, has_returned)
        branch.coroutine = branch.task = branch.awaited = None
        self.changed()

    def close(self) -> None:
        """Drop the references to the flow and to the branches, whose cycles would keep the function's values."""
        self.changed = self.ended = _nothing
        self.watcher = self.root.task = None
        self.root, self.live, self._foreign = Branch(_ENDED, None), {}, {}


class Watched(Coroutine[Any, Any, Any]):
    """The coroutine of a branch, which reports each resumption. Its other attributes are those of the original."""

    __slots__ = ("_branch", "_coroutine")

    def __init__(self, branch: Branch, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._branch = branch.owner.begin(branch)
        self._coroutine = branch.coroutine = coroutine

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)

    @override
    def __await__(self) -> Any:
        return self

    def __next__(self) -> Any:
        return self._resume(self._coroutine.send, None)

    @override
    def send(self, value: Any) -> Any:
        return self._resume(self._coroutine.send, value)

    @override
    def throw(self, *error: Any) -> Any:
        try:
            return self._resume(self._coroutine.throw, error[1 if len(error) > 1 and error[1] is not None else 0])
        finally:
            del error  # its traceback keeps this frame

    @override
    def close(self) -> None:
        self._coroutine.close()

    def _resume(self, resume: Callable[[Any], Any], argument: object) -> Any:
        branch, outer = self._branch, _running.branch
        _running.branch = branch
        if branch.owner.watcher is not None:
            branch.owner.watcher.continues(branch)
        try:
            branch.awaited = awaited = resume(argument)
        except BaseException as ending:
            branch.owner.end(branch, has_returned=isinstance(ending, StopIteration))
            raise
        finally:
            _running.branch = outer
            del argument  # the traceback of a thrown exception keeps this frame
        if branch.owner.watcher is not None:
            branch.owner.watcher.pauses(branch)
        branch.owner.changed()
        return awaited


@contextmanager
def outside_branches() -> Iterator[None]:
    """Keep the tasks that the block creates from being branches."""
    branch, _running.branch = _running.branch, None
    try:
        yield
    finally:
        _running.branch = branch


def watch_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Install the task factory around the loop's present one, unless that is ours."""
    inner: Any = loop.get_task_factory() or _plain_task
    if getattr(inner, "__module__", "") == __name__ and inner is not _plain_task:
        return

    def create(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        parent = _running.branch
        if parent is None or parent.in_operation or not asyncio.iscoroutine(coroutine):
            return inner(loop, coroutine, **options)
        branch = Branch(parent.owner, parent)
        with outside_branches():  # ``inner`` may wrap an earlier factory of ours
            task = inner(loop, Watched(branch, coroutine), **options)
        if not task.done():  # an eager one may be
            branch.task = task
            branch.owner.tasks.add(task)
            task.add_done_callback(lambda _: _end_unstarted(branch))
        return task

    loop.set_task_factory(create)


def _end_unstarted(branch: Branch) -> None:
    """Another factory's wrapper never starts the coroutine of a task that is cancelled at once."""
    if branch in branch.owner.live:
        branch.owner.end(branch, has_returned=False)


def _plain_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
    return asyncio.Task(coroutine, loop=loop, **options)


def _nothing(*_: object) -> None:
    pass


_ENDED = Branches()
