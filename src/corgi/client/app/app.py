"""``corgi.App``: the functions of an application, their hooks and their connection."""

import asyncio
import inspect
import re
import sys
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext
from dataclasses import replace
from types import MappingProxyType
from typing import Any, Protocol, Unpack, overload, override

from corgi.base.errors import CorgiError
from corgi.base.limits import PARTITIONS_MAX
from corgi.base.topics.part_names import holds_letters, is_batches_name, is_results_name, is_steps_name
from corgi.client.admin.queue_controls import QueueLimits
from corgi.client.arguments import Duration, as_bytes, between, seconds
from corgi.client.consume.defaults import CONCURRENCY
from corgi.client.consume.retry_policy import RETRY_FOR_A_DAY, RetryPolicy
lazy from corgi.base.jobs.cron import first_time_ms
lazy from corgi.base.jobs.declarations import Cron
lazy from corgi.client.admin.queue_controls import change_of
lazy from corgi.client.app.context import Context
lazy from corgi.client.app.declarations import FunctionQueue
lazy from corgi.client.app.function import AsyncFunction, Execution, Function, Observer, PlainFunction
lazy from corgi.client.app.link import Link
lazy from corgi.client.app.outbox import Outbox
lazy from corgi.client.app.runner import AppHooks, AppRun, Functions
lazy from corgi.client.app.signature import Signature, scope_of
lazy from corgi.client.consume.handlers.runner import RunStatistics
lazy from corgi.client.consume.run import CONCURRENCY_MAX
lazy from corgi.client.corgi import Connecting, Corgi
lazy from corgi.client.flows.replay.step_work import Hooks

_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_-]{0,63}")


class Decorator(Protocol):
    """The result of `App.job`. It keeps the types of a function's argument and result."""

    @overload
    def __call__[*A, R](  # type: ignore[overload-overlap]
        self, function: Callable[[*A, Context], Coroutine[Any, Any, R]], /
    ) -> AsyncFunction[*A, R]: ...
    @overload
    def __call__[*A, R](  # type: ignore[overload-overlap]
        self, function: Callable[[*A], Coroutine[Any, Any, R]], /
    ) -> AsyncFunction[*A, R]: ...
    @overload
    def __call__[*A, R](self, function: Callable[[*A, Context], R], /) -> PlainFunction[*A, R]: ...
    @overload
    def __call__[*A, R](self, function: Callable[[*A], R], /) -> PlainFunction[*A, R]: ...


class App:
    """A set of functions that run as jobs. Creating it and importing its module connect to nothing.

    Args:
        name: Up to 64 letters, digits, `_` and `-`. The topic of each function starts with it.
        connection: What `corgi.connect(...)` returns. By default, the cluster that the environment selects, or under
            `corgi worker` that of the command.
        concurrency: How many jobs run at once in each worker process, of all functions together. If any function is
            a plain one, at most 512 do.
        outbox: A stored outbox of SQLAlchemy or Django, for `Function.submit_in`. You can also assign `app.outbox`.

    Raises:
        CorgiError: `invalid-argument`.
    """

    def __init__(
        self,
        name: str,
        *,
        connection: Connecting | None = None,
        concurrency: int = CONCURRENCY,
        outbox: Outbox | None = None,
    ) -> None:
        self.outbox = outbox
        self.name = _checked_name(name, "an app")
        if connection is not None and type(connection) is not Connecting:
            text = f"connection must be the result of corgi.connect(...), not a {type(connection).__name__}"
            raise CorgiError("invalid-argument", text, hint='write connection=corgi.connect("host:port")')
        self._connection = connection
        self._concurrency = between(concurrency, "concurrency", 1, CONCURRENCY_MAX)
        self._functions: dict[str, Function[*tuple[Any, ...], Any]] = {}
        self._hooks = AppHooks(Hooks(), Hooks())
        self._own_link = None if connection is None else Link(lambda: connection)
        self._lent_links: list[Link] = []  # one for each run that was given a client
        self._around_submit: Callable[[str], AbstractContextManager[Observer | None]] | None = None

    @override
    def __repr__(self) -> str:
        return f"<corgi.App {self.name}>"

    @property
    def functions(self) -> Mapping[str, Function[*tuple[Any, ...], Any]]:
        """Its functions, by their names."""
        return MappingProxyType(self._functions)

    def job(
        self,
        name: str | None = None,
        *,
        attempts: int = RETRY_FOR_A_DAY["attempts"],
        backoff: Duration = RETRY_FOR_A_DAY["backoff"],
        backoff_max: Duration = RETRY_FOR_A_DAY["backoff_max"],
        timeout: Duration | None = None,
        schedule: str | None = None,
        zone: str = "UTC",
        partitions: int = 1,
        continues: bool = False,
        **limits: Unpack[QueueLimits],
    ) -> Decorator:
        """Return a decorator that makes a coroutine function or a plain function a `Function` of this app.

        The function takes at most one argument, and then optionally a `Context`. Its annotations give the types.

        Args:
            name: The name in its topic, `APP.NAME`, by default its own. State it if you rename the function.
            attempts: The number of attempts, in a flow since its last stored step. By default they last for a day.
            backoff: The delay before the second attempt. It doubles for each further attempt.
            backoff_max: The upper bound of that delay.
            timeout: The time limit of each attempt.
            schedule: A cron expression. The function must have no argument, or a default for it.
            zone: The IANA time zone of the schedule.
            partitions: The number of partitions of its topic, which cannot be changed later.
            continues: Allows `Context.continue_as_new`. Each attempt then first reads its argument from its steps.
            **limits: `rate`, `concurrency`, `key_rate` and `key_concurrency`, for all workers together.

        Raises:
            CorgiError: `invalid-argument`, also for a missing annotation or a name that is in use, or `codec` for a
                type that cannot be encoded.
        """
        if callable(name):
            raise CorgiError("invalid-argument", "job returns a decorator", hint="write @app.job() with parentheses")
        policy = RetryPolicy.from_arguments(attempts, backoff, backoff_max)
        timeout_s = 0.0 if timeout is None else seconds(timeout, "timeout")
        between(partitions, "partitions", 1, PARTITIONS_MAX)
        _check_limits(limits, partitions)
        if schedule is not None:
            first_time_ms(str(schedule), str(zone), int(time.time() * 1000))

        def decorate(call: Callable[..., Any]) -> Any:
            own_name = self._free_name(getattr(call, "__name__", None) if name is None else name)
            topic = f"{self.name}.{own_name}"
            signature = Signature(call, topic, scope_of(call, sys._getframe(1)))
            cron = None if schedule is None else _cron_of(schedule, zone, signature, topic)
            in_thread = not any(map(inspect.iscoroutinefunction, (call, inspect.unwrap(call))))
            kind = PlainFunction if in_thread else AsyncFunction
            own_policy = replace(policy, restarts=bool(signature.context_name))
            execution = Execution(call, in_thread, own_policy, timeout_s, continues)
            options = (policy.attempts, policy.backoff_s, policy.backoff_max_s, timeout_s)
            queue = FunctionQueue(
                topic, partitions, limits, cron, options, signature.type.hash, signature.result_type.hash
            )
            self._functions[own_name] = kind(self, signature, queue, execution)
            return self._functions[own_name]

        return decorate

    def around[H: Callable[[Context], Iterator[None] | AsyncIterator[None]]](self, hook: H) -> H:
        """Register a generator that wraps every job: it receives the `Context`, and the job runs at its `yield`.

        A plain generator runs in the same thread as the function. An asynchronous one runs on the event loop, outside
        all plain ones. Otherwise the first hook is the outermost.
        """
        return _register(self._hooks.jobs, hook)

    def around_step[H: Callable[[Context], Iterator[None] | AsyncIterator[None]]](self, hook: H) -> H:
        """Like `around`, for the work of every step, which is stored after the hook. Use it for transactions."""
        return _register(self._hooks.steps, hook)

    async def client(self) -> Corgi:
        """Return the app's connected client in this event loop, for any other call of the SDK. Do not close it."""
        return await self._link().client()

    async def run(
        self,
        mq: Corgi | None = None,
        *,
        only: Iterable[str] | None = None,
        concurrency: int | None = None,
        until_idle: bool = False,
        stop: asyncio.Event | None = None,
    ) -> RunStatistics:
        """Run the functions' jobs in this process, as `corgi worker` does, until stopped or cancelled.

        It first creates the missing topics, and declares the functions' limits and schedules.

        Args:
            mq: The client to use, also for the app's submits during this run. By default, the app's own.
            only: The names of the functions to run. By default, all.
            concurrency: How many jobs run at once, instead of the app's setting.
            until_idle: End once no job is left, as `Corgi.run` does.
            stop: An event that starts a graceful shutdown.

        Raises:
            CorgiError: `invalid-argument`, `permission-denied` with the command that an administrator must run, or as
                for `Corgi.run`.
        """
        functions = self._selected(only)
        limit = self._concurrency if concurrency is None else between(concurrency, "concurrency", 1, CONCURRENCY_MAX)
        if mq is None:
            return await AppRun(await self.client(), functions, self._hooks, limit, stop).run(until_idle=until_idle)
        self._lent_links.append(link := Link.lending(mq))
        try:
            return await AppRun(mq, functions, self._hooks, limit, stop).run(until_idle=until_idle)
        finally:
            self._lent_links.remove(link)

    def _selected(self, only: Iterable[str] | None) -> Functions:
        names = list(self._functions if only is None else [only] if isinstance(only, str) else only)
        if unknown := [name for name in names if name not in self._functions]:
            hint = f"its functions are: {', '.join(sorted(self._functions)):.1000}"
            raise CorgiError("invalid-argument", f"the app {self.name} has no function {unknown[0]!r}", hint=hint)
        if not names:
            hint = "import the modules that define its functions in the module of the app"
            raise CorgiError("invalid-argument", f"the app {self.name} has no function to run", hint=hint)
        return {self._functions[name].topic: self._functions[name] for name in names}

    def _free_name(self, name: object) -> str:
        checked = _checked_name(name, "a function")
        hint = 'give it another name, as in @app.job("send-invoice")'
        if checked in self._functions:
            other = self._functions[checked]._execution.call
            text = f"the app {self.name} already has a function {checked}, in {other.__module__}"
            raise CorgiError("invalid-argument", text, hint=hint)
        topic = f"{self.name}.{checked}"
        if is_results_name(topic) or is_batches_name(topic) or is_steps_name(topic) or holds_letters(f"{topic}."):
            raise CorgiError("invalid-argument", f"{topic} is the name of a part of a queue", hint=hint)
        return checked

    # Owner

    def _link(self) -> Link:
        return Link.forced or next(reversed(self._lent_links), None) or self._own_link or Link.default

    def _sending(self, topic: str) -> AbstractContextManager[Observer | None]:
        return nullcontext() if self._around_submit is None else self._around_submit(topic)

    def _declaration_of(self, topic: str) -> FunctionQueue | None:
        function = self._functions.get(topic.removeprefix(f"{self.name}."))
        return function._declaration if function is not None and function.topic == topic else None


def wrap_submits(app: App, around: Callable[[str], AbstractContextManager[Observer | None]]) -> None:
    """Have each submit of an app run in a context manager, which receives the topic and may observe the call."""
    app._around_submit = around


def _checked_name(name: object, subject: str) -> str:
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        text = f"the name of {subject} must be 1 to 64 ASCII letters, digits, _ and -, not {name!r:.100}"
        raise CorgiError("invalid-argument", text)
    return name


def _check_limits(limits: QueueLimits, partitions: int) -> None:
    if unknown := sorted(limits.keys() - QueueLimits.__annotations__.keys()):
        options = [*(App.job.__kwdefaults__ or ()), *QueueLimits.__annotations__]
        hint = f"the options are {', '.join(options)}"
        raise CorgiError("invalid-argument", f"job has no option {', '.join(unknown)}", hint=hint)
    change_of(limits)
    if (limits.get("concurrency") or partitions) < partitions:
        raise CorgiError("invalid-argument", f"concurrency must be at least the number of partitions, {partitions}")


def _cron_of(expression: str, zone: str, signature: Signature, topic: str) -> Cron:
    if signature.argument is not None and not signature.default:
        text = f"{topic} has a schedule, so nothing supplies its argument"
        raise CorgiError("invalid-argument", text, hint="remove the argument, or give it a default value")
    value = signature.encode(())
    return Cron(expression, zone, as_bytes(value, "value"), signature.headers(value))


def _register[H: Callable[[Context], Iterator[None] | AsyncIterator[None]]](hooks: Hooks, hook: H) -> H:
    function: Any = hook
    if inspect.isasyncgenfunction(function):
        hooks.on_loop.append(asynccontextmanager(function))
    elif inspect.isgeneratorfunction(function):
        hooks.in_place.append(contextmanager(function))
    else:
        text = f"a hook must be a generator function, not {hook!r}"
        raise CorgiError("invalid-argument", text, hint="add a yield where the job should run")
    return hook
