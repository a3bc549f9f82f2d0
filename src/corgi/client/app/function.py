"""``Function``: a job's function with the calls that submit it, for asynchronous and for blocking code."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import partial, update_wrapper
from typing import Any, NamedTuple, Protocol, Unpack, cast, override

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.client.app.operations import Callee
from corgi.client.arguments import Duration, Headers, as_bytes, header_list, seconds
from corgi.client.blocking.generated.submitted_job import SubmittedJob as BlockingJob
from corgi.client.flows.replay.unawaited import submit_call
from corgi.client.messages import Message
from corgi.client.pages import Page
from corgi.client.results.job import JobStatus, SubmittedJob
from corgi.client.results.options import OutboxJobOptions, RequestOptions, SubmitOptions
lazy from corgi.client.admin.job_records import AnyState
lazy from corgi.client.app.context import Context
lazy from corgi.client.app.declarations import GROUP, FunctionQueue, missing_topic, resolve
lazy from corgi.client.app.link import Link
lazy from corgi.client.app.listed_job import ListedJob
lazy from corgi.client.app.outbox import Outbox, checked_outbox
lazy from corgi.client.app.signature import Signature
lazy from corgi.client.blocking import limits
lazy from corgi.client.blocking.generated.job_batch import JobBatch as BlockingBatch
lazy from corgi.client.consume.retry_policy import RetryPolicy
lazy from corgi.client.corgi import Corgi
lazy from corgi.client.flows.replay.children import Call
lazy from corgi.client.flows.replay.following import following, running_job
lazy from corgi.client.job_ids import JobAddress, named, parse_id
lazy from corgi.client.publish.publishing import Key, check_items, pair_of
lazy from corgi.client.results.batches import BatchOptions, JobBatch
lazy from corgi.client.results.outbox_jobs import OutboxValue

LEFT_S_MIN = 0.001  # of a timeout that connecting has used up
# Makes a submit's call with the client and the timeout, and may note both ends in a span.
type Observer = Callable[[Callable[[Corgi, Duration | None], Awaitable[Any]], Corgi, Duration | None], Awaitable[Any]]


class Owner(Protocol):
    """The app, as its functions need it."""

    outbox: Outbox | None

    def _link(self) -> Link: ...

    def _sending(self, topic: str) -> AbstractContextManager[Observer | None]: ...

    def _declaration_of(self, topic: str) -> FunctionQueue | None: ...


class Execution(NamedTuple):
    """How a worker runs a function. A ``timeout_s`` of 0 means no limit."""

    call: Callable[..., Any]
    in_thread: bool
    policy: RetryPolicy
    timeout_s: float
    continues: bool = False


class Function[*A, R](Callee[*A, R]):
    """A function that runs as a job. `App.job` returns one, whose type is `Function[Argument, Result]`.

    Its first submit connects, and creates its topic if that is missing.

    Attributes:
        topic: The name of its job queue, `APP.FUNCTION`.
        sync: The same calls for blocking code.
    """

    def __init__(self, app: Owner, signature: Signature, declaration: FunctionQueue, execution: Execution) -> None:
        update_wrapper(cast("Any", self), execution.call, updated=())
        self.topic = declaration.topic
        self.sync: BlockingFunction[*A, R] = BlockingFunction(self)
        self._app = app
        self._signature = signature
        self._declaration = declaration
        self._execution = execution

    @override
    def __repr__(self) -> str:
        return f"<corgi.Function {self.topic}>"

    @override
    def __reduce__(self) -> str:
        """Pickle it by name, like any function, so that a process pool can call it."""
        names = vars(sys.modules[self.__module__]) if self.__module__ in sys.modules else {}
        own_name: str = getattr(self, "__qualname__", self.topic)
        return next((name for name, value in names.copy().items() if value is self), own_name)

    @submit_call
    async def submit(self, *argument: *A, **options: Unpack[SubmitOptions]) -> SubmittedJob[R]:
        """Store a job, and return its handle. The options are those of `Corgi.submit`.

        Raises:
            CorgiError: `codec` if the argument would not arrive equal, or as for `Corgi.submit`.
        """
        value, decode = self._signature.encode(argument), self._signature.result.decode
        options["headers"] = self._signature.headers(value, following(options.get("headers"), self.topic))

        def submit(mq: Corgi, timeout: Duration | None) -> Awaitable[SubmittedJob[R]]:
            if timeout is not None:
                options["timeout"] = timeout
            return mq._submitter.submit(self.topic, value, decode, options)

        return await self._send(submit, options.get("timeout"), options=options)

    @submit_call
    async def submit_in(self, transaction: Any, /, *argument: *A, **options: Unpack[OutboxJobOptions]) -> str:
        """Insert a job into the app's outbox, and return its ID for `job`. This needs no cluster.

        The job is submitted if and when the transaction commits, and a worker has created the function's topic.

        Args:
            transaction: A session or connection of SQLAlchemy or, for `sync.submit_in`, also `django.db.connection`.
            *argument: The function's argument.
            **options: Those of `StoredOutbox.submit`.

        Raises:
            CorgiError: `codec` as for `submit`, or `invalid-argument` unless the app has an `AsyncStoredOutbox`.
        """
        outbox, value = checked_outbox(self._app.outbox, is_async=True), self._signature.encode(argument)
        options["headers"] = self._signature.headers(value, options.get("headers"))
        with self._app._sending(self.topic):
            return cast("str", await outbox.submit(transaction, self.topic, value, **options))

    @submit_call
    async def request(self, *argument: *A, timeout: Duration = "10s", **options: Unpack[RequestOptions]) -> R:
        """Submit a job and return its result, like `Corgi.request`. The job is cancelled if this call fails."""
        value, decode = self._signature.encode(argument), self._signature.result.decode
        options["headers"] = self._signature.headers(value, following(options.get("headers"), self.topic))
        result: R = await self._send(
            lambda mq, left: mq._submitter.request(self.topic, value, decode, left or timeout, options), timeout
        )
        return result

    @submit_call
    async def submit_batch[V](
        self: Function[V, R],
        items: Iterable[V | tuple[Key, V] | Message[V]],
        *,
        then: Message[bytes] | None = None,
        priority: int | None = None,
        dedup_id: str | None = None,
        dedup_for: Duration | None = None,
    ) -> JobBatch[R]:
        """Submit a job for each item atomically, like `Corgi.submit_batch`. Another function's `message` suits `then`.

        If the argument is itself a tuple, a tuple is not read as a key and a value. Give it a key with a `Message`.
        """
        check_items(items)
        encoded = list(map(self._encode_item, items))
        if running_job.get() is not None:
            encoded = list(map(self._following_item, encoded))
        options, decode = BatchOptions(then, priority, dedup_id, dedup_for), self._signature.result.decode
        callback = self._app._declaration_of(then.topic) if isinstance(then, Message) else None
        return await self._send(lambda mq, _: mq._batches.submit(self.topic, encoded, decode, options), None, callback)

    def job(self, id: str) -> FunctionJob[R]:
        """Resume a job of this function, in any process. This sends no request.

        Raises:
            CorgiError: `invalid-argument` if the ID is malformed, or belongs to another function.
        """
        address = parse_id(id)
        if address.topic != self.topic:
            raise CorgiError("invalid-argument", f"the job {id} belongs to {address.topic}, not to {self.topic}")
        return FunctionJob(self._app, address, self._signature.result.decode)

    def named(self, name: str) -> FunctionJob[R]:
        """Like `job`, by a name."""
        return FunctionJob(self._app, named(self.topic, name), self._signature.result.decode)

    async def jobs(
        self,
        *,
        key: str | bytes | None = None,
        state: AnyState | None = None,
        after: str | None = None,
        limit: int = 100,
    ) -> Page[ListedJob]:
        """Return a page of this function's jobs, by key and state. The arguments are those of `Jobs.list`.

        A finished job is listed until its message is deleted, by default once that is an hour old.
        """
        mq = await self._app._link().client()
        try:
            page = await mq.jobs.list(self.topic, group=GROUP, key=key, state=state, after=after, limit=limit)
        except CorgiError as error:
            if error.code != "unknown-topic":
                raise
            return Page([], None)
        return Page([ListedJob(job, self._signature.argument_in) for job in page.items], page.next)

    def message(self, *argument: *A, key: Key = None) -> Message[bytes]:
        """Return a message that calls this function once it is published, such as the callback of a batch."""
        return replace(self._job_of(argument, key), topic=self.topic)

    def _encode_item(self, item: object) -> Message[bytes]:
        declared = self._signature.argument
        if isinstance(item, Message):
            return self._job_of((item.value,), item.key, item.headers, item.partition)
        if type(item) is tuple and not (declared is not None and declared.is_tuple):
            key, value = pair_of(item)
            return self._job_of((value,), key)
        return self._job_of((item,), None)

    def _job_of(
        self, argument: tuple[object, ...], key: Key, headers: Headers | None = None, partition: int = -1
    ) -> Message[bytes]:
        value = self._signature.encode(argument)
        fields = self._signature.headers(value, headers)
        return Message("", partition, key=as_bytes(key, "key"), value=as_bytes(value, "value"), headers=fields)

    def _following_item(self, job: Message[bytes]) -> Message[bytes]:
        """Return an encoded item as a job that the running job submits."""
        return replace(job, headers=tuple(header_list(following(job.headers, self.topic) or ())))

    # Callee

    @override
    def _call_of(self, *argument: *A, key: Key, headers: Headers | None, priority: int | None) -> Call:
        return self._call_with([self._job_of(argument, key, headers)], priority)

    @override
    def _calls_of(self, items: Iterable[Any], priority: int | None) -> Call:
        check_items(items)
        return self._call_with(list(map(self._encode_item, items)), priority)

    def _call_with(self, jobs: list[Message[bytes]], priority: int | None) -> Call:
        def create(mq: Corgi) -> Awaitable[None]:
            return resolve(missing_topic(mq, self._declaration))

        return Call(self.topic, jobs, priority, self._signature.result, self._signature.result_type, create)

    @override
    async def _run_here(self, job: Message[bytes]) -> R:
        call, arguments = self._execution.call, self._signature.decode(job, Context())
        result: R = await (asyncio.to_thread(call, *arguments) if self._execution.in_thread else call(*arguments))
        return result

    async def _send[T](
        self,
        send: Callable[[Corgi, Duration | None], Awaitable[T]],
        timeout: Duration | None,
        callback: FunctionQueue | None = None,
        options: SubmitOptions | None = None,
    ) -> T:
        """Call ``send`` with the client and what is left of the timeout. Create the topics if they are missing.

        A job with ``options`` keeps its place among those of its key meanwhile.
        """
        deadline = _Deadline(timeout)
        with self._app._sending(self.topic) as observer:
            if observer is not None:
                send = partial(observer, send)
            mq = await deadline.before(self._app._link().client())
            lane = None if options is None else mq._submitter.lane_to_enter(self.topic, options)
            with mq._order.enter(lane) if lane else nullcontext():
                try:
                    return await send(mq, deadline.left())
                except CorgiError as error:
                    if error.code != "unknown-topic" or error.in_doubt:
                        raise
                for declared in filter(None, (self._declaration, callback)):
                    await deadline.before(resolve(missing_topic(mq, declared)))
                return await send(mq, deadline.left())


class AsyncFunction[*A, R](Function[*A, R]):
    """A coroutine function that runs as a job. Calling it runs it here, without the cluster, hooks or retries."""

    def __call__(self, *argument: *A, **keywords: Any) -> Coroutine[Any, Any, R]:
        coroutine: Coroutine[Any, Any, R] = self._execution.call(*self._signature.completed(argument, keywords))
        return coroutine


class PlainFunction[*A, R](Function[*A, R]):
    """A plain function that runs as a job, in a thread. Calling it runs it here."""

    def __call__(self, *argument: *A, **keywords: Any) -> R:
        result: R = self._execution.call(*self._signature.completed(argument, keywords))
        return result


class BlockingFunction[*A, R]:
    """The calls of a `Function` for blocking code, as `function.sync`. Any thread may use them, also after a fork."""

    def __init__(self, function: Function[*A, R]) -> None:
        self._function = function

    def submit(self, *argument: *A, **options: Unpack[SubmitOptions]) -> BlockingJob[R]:
        """Like `Function.submit`."""
        thread, limit = self._function._app._link().thread(), limits.one_publish(options.get("timeout"))
        return BlockingJob(thread, thread.call(lambda: self._function.submit(*argument, **options), limit))

    def submit_in(self, transaction: Any, /, *argument: *A, **options: Unpack[OutboxJobOptions]) -> str:
        """Like `Function.submit_in`, with a synchronous outbox."""
        function = self._function
        outbox, value = checked_outbox(function._app.outbox, is_async=False), function._signature.encode(argument)
        options["headers"] = function._signature.headers(value, options.get("headers"))
        with function._app._sending(function.topic):
            return cast("str", outbox.submit(transaction, function.topic, value, **options))

    def request(self, *argument: *A, timeout: Duration = "10s", **options: Unpack[RequestOptions]) -> R:
        """Like `Function.request`."""
        thread, limit = self._function._app._link().thread(), limits.whole_call(timeout)
        return thread.call(lambda: self._function.request(*argument, timeout=timeout, **options), limit)

    def submit_batch[V](
        self: BlockingFunction[V, R],
        items: Iterable[V | tuple[Key, V] | Message[V]],
        *,
        then: Message[bytes] | None = None,
        priority: int | None = None,
        dedup_id: str | None = None,
        dedup_for: Duration | None = None,
    ) -> BlockingBatch[R]:
        """Like `Function.submit_batch`. It iterates over `items` in the caller's thread, as a queryset needs."""
        check_items(items)
        listed, function = list(items), self._function
        thread = function._app._link().thread()
        batch = thread.call(
            lambda: function.submit_batch(listed, then=then, priority=priority, dedup_id=dedup_id, dedup_for=dedup_for),
            limits.PUBLISHES._replace(runs_callers_code=True),
        )
        return BlockingBatch(thread, batch)

    def job(self, id: str) -> BlockingFunctionJob[R]:
        """Like `Function.job`."""
        return BlockingFunctionJob(self._function.job(id))

    def named(self, name: str) -> BlockingFunctionJob[R]:
        """Like `Function.named`."""
        return BlockingFunctionJob(self._function.named(name))

    def jobs(
        self,
        *,
        key: str | bytes | None = None,
        state: AnyState | None = None,
        after: str | None = None,
        limit: int = 100,
    ) -> Page[ListedJob]:
        """Like `Function.jobs`."""
        thread = self._function._app._link().thread()
        return thread.call(lambda: self._function.jobs(key=key, state=state, after=after, limit=limit))


class _Deadline:
    """A call's timeout, which also covers connecting and creating topics."""

    def __init__(self, timeout: Duration | None) -> None:
        self._timeout = timeout
        self._at = None if timeout is None else asyncio.get_running_loop().time() + seconds(timeout, "timeout")

    def left(self) -> float | None:
        return None if self._at is None else max(self._at - asyncio.get_running_loop().time(), LEFT_S_MIN)

    async def before[T](self, preparation: Awaitable[T]) -> T:
        """Wait for something that precedes the call, and stores no job."""
        try:
            if self._at is None:
                return await preparation
            async with asyncio.timeout_at(self._at):
                return await preparation
        except TimeoutError:
            text = f"the cluster did not answer within the timeout of {self._timeout}"
            raise CorgiError("timeout", text, hint="see: corgi status", in_doubt=False) from None
        except CorgiError as error:
            raise CorgiError(error.code, error.message, hint=error.hint, in_doubt=False) from error.__cause__


class FunctionJob[R](SubmittedJob[R]):
    """A `SubmittedJob` from `Function.job` or `Function.named`. It connects when it is used."""

    def __init__(self, app: Owner, address: JobAddress, decode: Callable[[bytes], R]) -> None:
        super().__init__(cast("Any", None), address, decode)
        self._app = app

    @override
    async def result(self, timeout: Duration | None = "1m") -> R:
        deadline = _Deadline(timeout)
        return await (await deadline.before(self._connected())).result(deadline.left())

    @override
    async def status(self) -> JobStatus:
        return await (await self._connected()).status()

    @override
    async def follow(self, timeout: Duration | None = "1m") -> AsyncIterator[JobStatus]:
        async for status in (await self._connected()).follow(timeout):
            yield status

    @submit_call
    @override
    async def cancel(self) -> bool:
        return await (await self._connected()).cancel()

    @submit_call
    @override
    async def send(self, name: str, value: object, *, type_: object = None, dedup_id: str | None = None) -> bool:
        return await (await self._connected()).send(name, value, type_=type_, dedup_id=dedup_id)

    @submit_call
    async def send_in(
        self, transaction: Any, name: str, value: object, /, *, type_: object = None, dedup_id: str | None = None
    ) -> None:
        """Like `send`, through the app's outbox, with the errors of `Function.submit_in`."""
        outbox = checked_outbox(self._app.outbox, is_async=True, call="send_in")
        await outbox._send(transaction, OutboxValue.of(self._address, name, value, dedup_id, type_))

    async def _connected(self) -> SubmittedJob[R]:
        mq = await self._app._link().client()
        return SubmittedJob(mq._submitter.watch, self._address, self._decode)


class BlockingFunctionJob[R](BlockingJob[R]):
    """A `FunctionJob` for blocking code."""

    def __init__(self, job: FunctionJob[R]) -> None:
        super().__init__(job._app._link().thread(), job)
        self._app = job._app

    def send_in(
        self, transaction: Any, name: str, value: object, /, *, type_: object = None, dedup_id: str | None = None
    ) -> None:
        """Like `FunctionJob.send_in`, with a synchronous outbox."""
        outbox = checked_outbox(self._app.outbox, is_async=False, call="send_in")
        outbox._send(transaction, OutboxValue.of(self._job._address, name, value, dedup_id, type_))
