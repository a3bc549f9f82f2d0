"""Running the work of a step: in its thread, inside its hooks, and with its writes committed."""

import inspect
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, ExitStack
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, field
from functools import partial
from types import FunctionType
from typing import Any

from corgi.client.publish.dropped_receipts import ReceiptOwner, current_owner, receipt_owner
lazy from corgi.client.consume.handlers.threads import future_safe
lazy from corgi.client.flows.replay.transactions import django_committed, sqlalchemy_committed
lazy from corgi.client.hosts.contexts import with_locale

InThread = Callable[[Callable[[], Any]], Awaitable[Any]]
in_step: ContextVar[str] = ContextVar("corgi_step", default="")


@dataclass(slots=True)
class Hooks:
    """Context managers that take a ``Context``. Those on the event loop enclose those in the code's own thread."""

    on_loop: list[Callable[[Any], AbstractAsyncContextManager[object]]] = field(default_factory=list)
    in_place: list[Callable[[Any], AbstractContextManager[object]]] = field(default_factory=list)

    async def around(self, context: object, start: Callable[[], Awaitable[Any]], *, in_place: bool) -> Any:
        """Await something inside the hooks on the event loop, and with ``in_place`` also inside the others."""
        returned = None
        async with AsyncExitStack() as stack:
            for hook in self.on_loop:
                await stack.enter_async_context(hook(context))
            for plain in self.in_place if in_place else ():
                stack.enter_context(plain(context))
            returned = await start()
        return returned  # noqa: RET504 - a hook may suppress an exception

    def around_plain(self, context: object, call: Callable[[], Any]) -> Any:
        """Make a call inside the hooks of its thread."""
        returned = None
        with ExitStack() as stack:
            for hook in self.in_place:
                stack.enter_context(hook(context))
            returned = call()
        return returned  # noqa: RET504 - a hook may suppress an exception


async def run_work(name: str, work: partial[Any], hooks: Hooks, context: object, in_thread: InThread) -> Any:
    """Return the value of a coroutine function, or of a plain function that ``in_thread`` calls."""

    function = work.func
    is_coroutine = (
        type(function) is FunctionType and bool(function.__code__.co_flags & inspect.CO_COROUTINE)  # the quick test
    ) or inspect.iscoroutinefunction(work)
    start = work if is_coroutine else partial(_run_plain, name, work, hooks, context, in_thread)
    if hooks.on_loop or hooks.in_place:
        start = partial(hooks.around, context, start, in_place=is_coroutine)
    marked, owned = in_step.set(name), receipt_owner.set(owner := ReceiptOwner())
    try:
        with sqlalchemy_committed(name):
            returned = await start()
        if owner.ledgers:  # a replay would not publish them again
            await owner.await_dropped()
        return returned
    finally:
        owner.has_ended = True
        receipt_owner.reset(owned)
        in_step.reset(marked)


def with_outputs(work: Callable[[Any], Any], *, is_async: bool) -> Callable[[Any], Any]:
    """Make the work of a transaction wait for its step's dropped receipts, since it commits before the step ends."""

    def plain(connection: object) -> Any:
        returned = work(connection)
        if (owner := current_owner()) is not None:
            owner.wait_for_dropped()
        return returned

    async def asynchronous(connection: object) -> Any:
        returned = await work(connection)
        if (owner := current_owner()) is not None:
            await owner.await_dropped()
        return returned

    return asynchronous if is_async else plain


async def _run_plain(name: str, work: partial[Any], hooks: Hooks, context: object, in_thread: InThread) -> Any:
    def call() -> Any:
        with django_committed(name):
            return hooks.around_plain(context, work)

    returned = await in_thread(partial(copy_context().run, future_safe(with_locale(call))))
    if not inspect.isawaitable(returned):
        return returned
    return await Hooks(in_place=hooks.in_place).around(context, lambda: returned, in_place=True)
