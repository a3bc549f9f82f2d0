"""Submitting a single job, and requests, which are jobs that end when their caller stops waiting."""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, cast

from msgspec.structs import replace

from corgi.base.errors import CorgiError, write_error
from corgi.base.jobs import job_results
from corgi.base.jobs.job_headers import check_job_options, expiry_of
from corgi.base.jobs.settlements import EXPIRED_LETTER, NOT_RECEIVED_IN_TIME, NOT_STARTED_IN_TIME
from corgi.base.records import Header
from corgi.client.arguments import Duration, Headers, OwnHeaders, as_bytes, seconds, short_id, topic_name
from corgi.client.core.routing import TopicRoute
from corgi.client.job_ids import JobAddress, job_name, new_token
from corgi.client.messages import Receipt
from corgi.client.publish.call_order import Lane, lane_of
from corgi.client.publish.direct import can_be_read_again
from corgi.client.publish.job_options import job_headers
from corgi.client.publish.once import Once, send_once
from corgi.client.publish.publishing import Publisher, Value
from corgi.client.publish.timers import Timer, due_time, timer_parts
from corgi.client.results.debouncing import submit_debounced
from corgi.client.results.job import JobFailed, SubmittedJob, current_query
from corgi.client.results.names import submit_named
from corgi.client.results.options import RequestOptions, SubmitOptions
from corgi.client.results.watch import JobWatch, ask_about
from corgi.client.tasks import start_task
from corgi.client.trace_context import with_current_trace
from corgi.client.transport.requests import read_before_write, route_of, time_left
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import CANCELLED_IN_DOUBT, write_call
from corgi.wire.dedup_messages import DEDUP_ID_BYTES_MAX
from corgi.wire.outcome_messages import JobQuery, scope_of

logger = logging.getLogger("corgi.client")

WORKER_WAIT_S = 0.5  # for a worker that is starting, or is attaching to a new leader
REFUSAL_WAIT_S = 0.1  # for the end of a request's publish, which has the same timeout
EXPIRY_WAIT_S = 2.0  # for the leader to end an overdue job that holds a unique name
NAME_ATTEMPTS = 5  # for a timer's name whose holders keep ending
_NOT_ONCE = Once(None, None, None, None, None)
_PLAIN_OPTIONS = RequestOptions.__optional_keys__ | {"timeout", "expires"}
_NAMED_OPTIONS = RequestOptions.__optional_keys__ | {"name", "timeout", "expires", "delay", "deliver_at"}


class PreparedJob(NamedTuple):
    """A job's headers, and the function that returns the job once a publish with them has its receipt."""

    headers: list[Header]
    stored: Callable[[Receipt], SubmittedJob[bytes]]


async def route_with_results(shell: Shell, topic: str, timeout_s: float = 0.0) -> TopicRoute:
    """Return a topic's route. Raises "unknown-topic", or "invalid-argument" if it has no results."""
    route = shell.core.routing.topics.get(topic_name(topic)) or await route_of(shell, topic, timeout_s)
    if not route.settings.results_group:
        hint = 'create the topic with kind="tasks", which keeps results for a day'
        raise CorgiError("invalid-argument", f"the topic {topic!r} was created without results", hint=hint)
    return route


def with_token(headers: list[Header], token: bytes) -> list[Header]:
    """Return the headers of a new job."""
    return OwnHeaders([*headers, (job_results.TOKEN, token)])


class Submitter:
    """Submits the jobs of one client."""

    def __init__(self, shell: Shell, publisher: Publisher) -> None:
        self.watch = JobWatch(shell)
        self._shell = shell
        self._publisher = publisher
        self._gatherer = publisher._gatherer

    async def submit[R](
        self, topic: str, value: Value, decode: Callable[[bytes], R], options: SubmitOptions, *, request: bool = False
    ) -> SubmittedJob[R]:
        """Implement ``Corgi.submit``."""
        if options and (lane := self.lane_to_enter(topic, options)) is not None:
            with self._gatherer.order.enter(lane):
                return await self.submit(topic, value, decode, options, request=request)
        _check_options(options, SubmitOptions.__optional_keys__, "submit")
        if options and (timeout := options.get("timeout")) is not None:
            timeout_s, began = seconds(timeout, "timeout"), self._shell.loop.time()
            route = await route_with_results(self._shell, topic, timeout_s)
            options = {**options, "timeout": time_left(self._shell, timeout_s, began)}
        else:
            route = await route_with_results(self._shell, topic)
        priority, expires = options.get("priority"), options.get("expires")
        token = new_token(self._shell)
        headers = with_token(job_headers(options.get("headers"), priority, expires, self._shell.wall), token)
        if request:
            headers.append((job_results.REQUEST, b"true"))
        if options:
            check_job_options(topic, route.settings, priority, expires=expires is not None)
            if options.get("name") is not None:
                return await self._submit_named(route, value, decode, await self._in_turn(options), headers)
            if options.get("debounce") is not None or options.get("debounce_max") is not None:
                address = await submit_debounced(self._shell, route, value, headers, await self._in_turn(options))
                return SubmittedJob(self.watch, address, decode)
        once = Once(*map(options.get, Once._fields)) if options else _NOT_ONCE  # type: ignore[arg-type]
        if options.get("unique") is not None:
            return await self._submit_unique(topic, value, decode, options, headers, once)
        if options.get("replace", False) is not False:
            return await self._replace(topic, value, decode, options, headers, once)
        if once != _NOT_ONCE:
            return await self._submit_once(topic, value, decode, options, headers, once)
        receipt = await self._publisher.publish(
            topic, value, key=options.get("key"), headers=headers, partition=options.get("partition"),
            timeout=options.get("timeout"),
        )  # fmt: skip
        return self._stored(token, expiry_of(headers) or 0, decode, receipt)

    def lane_to_enter(self, topic: str, options: SubmitOptions) -> Lane | None:
        """Return the lane of a job that may wait before it is in a batch, unless the call has its turn."""
        is_known = type(topic) is str and topic in self._shell.core.routing.topics
        if (is_known and options.keys() <= _PLAIN_OPTIONS) or self._gatherer.order.current() is not None:
            return None
        is_delayed = any(options.get(name) is not None for name in ("delay", "deliver_at", "debounce"))
        return lane_of(topic, options.get("key"), options.get("partition"), is_delayed)

    async def _in_turn(self, options: SubmitOptions) -> SubmitOptions:
        """Wait for the earlier calls of a job's key, and return its options with the remaining timeout."""
        timeout = options.get("timeout")
        left_s = await self._gatherer.order.wait(0.0 if timeout is None else seconds(timeout, "timeout"))
        return {**options, "timeout": left_s or None}

    def prepare(self, topic: str, headers: Headers | None, priority: int | None) -> PreparedJob | None:
        """Prepare a plain job in any thread. Return None if ``submit`` must wait for something, or refuse it."""
        try:
            settings = self._shell.core.routing.topics[topic].settings
            if not (settings.results_group and can_be_read_again(headers)):
                return None
            token = new_token(self._shell)
            all_headers = with_token(job_headers(headers, priority, None), token)
            check_job_options(topic, settings, priority, expires=False)
            return PreparedJob(all_headers, partial(self._stored, token, expiry_of(all_headers) or 0, bytes))
        except CorgiError, TypeError, KeyError:
            return None

    def _stored[R](
        self, token: bytes, expires_ms: int, decode: Callable[[bytes], R], receipt: Receipt
    ) -> SubmittedJob[R]:
        if receipt.offset < 0:
            raise CorgiError("outcome-unknown", "the job was stored, but its offset was not reported")
        query = JobQuery(token, receipt.offset, expires_ms=expires_ms, scope=self._scope(receipt.topic))
        return SubmittedJob(self.watch, JobAddress(receipt.topic, receipt.partition, query), decode)

    async def request[R](
        self, topic: str, value: Value, decode: Callable[[bytes], R], timeout: Duration, options: RequestOptions
    ) -> R:
        """Implement ``Corgi.request``. The job expires with the timeout, in case this process dies."""
        _check_options(options, RequestOptions.__optional_keys__, "request")
        timeout_s = seconds(timeout, "timeout")
        deadline = self._shell.loop.time() + timeout_s
        all_options = cast("SubmitOptions", {**options, "expires": timeout_s, "timeout": timeout_s})
        submitting = start_task(self.submit(topic, value, decode, all_options, request=True), loop=self._shell.loop)
        try:
            return await self._await_reply(submitting, deadline, timeout_s)
        except JobFailed:
            raise
        except asyncio.CancelledError as cancellation:
            self.watch.finish_later(_withdraw(submitting))
            cancellation.add_note(CANCELLED_IN_DOUBT)
            raise
        except CorgiError as error:
            self.watch.finish_later(_withdraw(submitting))
            is_stored = submitting.done() and not submitting.cancelled() and submitting.exception() is None
            if is_stored and error.code != "codec":  # that reports a result, so the outcome is known
                raise write_error(error, in_doubt=True) from error.__cause__
            raise

    def _scope(self, topic: str) -> str:
        """Return the scope of a job that has just been stored."""
        routing = self._shell.core.routing
        route = routing.topics.get(topic)
        return "" if route is None else scope_of(routing.history, route.topic)

    async def _await_reply[R](self, submitting: asyncio.Task[SubmittedJob[R]], deadline: float, timeout_s: float) -> R:
        try:
            async with asyncio.timeout_at(deadline):
                job = await asyncio.shield(submitting)
        except TimeoutError:
            await asyncio.wait((submitting,), timeout=REFUSAL_WAIT_S)
            failure = submitting.exception() if submitting.done() and not submitting.cancelled() else None
            in_doubt = not isinstance(failure, CorgiError) or failure.in_doubt
            text = f"the request was not stored within {timeout_s:g} s"
            raise CorgiError("timeout", text, in_doubt=in_doubt) from None
        reply = start_task(job.result(None), loop=self._shell.loop)
        try:
            async with asyncio.timeout_at(deadline):
                await asyncio.wait((reply,), timeout=min(WORKER_WAIT_S, timeout_s / 2))
                if not reply.done():
                    await self._check_workers(job)
                return await reply
        except TimeoutError:
            pass
        except JobFailed as failure:
            is_expired = failure.state == "expired" and failure.error in ("", NOT_RECEIVED_IN_TIME, NOT_STARTED_IN_TIME)
            if not is_expired and failure.error != EXPIRED_LETTER:  # it has another cause, such as a limit
                raise
        finally:
            if not (reply.cancel() or reply.cancelled()):
                reply.exception()  # so that it is not logged as unobserved
        hint = "the request was withdrawn, but a worker may have started it"
        raise CorgiError("timeout", f"the request {job.id} got no result within {timeout_s:g} s", hint=hint)

    async def _check_workers[R](self, job: SubmittedJob[R]) -> None:
        report = await self.watch.report(job._address, wait=False)
        if report.job.state in ("ready", "retrying") and not report.has_workers:
            raise CorgiError("no-worker", f"no worker is attached to the topic {job._address.topic!r}")

    async def _replace[R](
        self,
        topic: str,
        value: Value,
        decode: Callable[[bytes], R],
        options: SubmitOptions,
        headers: list[Header],
        once: Once,
    ) -> SubmittedJob[R]:
        """Submit a delayed job in place of the one that has its ``timer_id``, which ends as cancelled."""
        published = await self._publisher.publish(
            topic, value, key=options.get("key"), headers=headers, partition=options.get("partition"),
            timeout=options.get("timeout"), replace=options["replace"], **once._asdict(),
        )  # fmt: skip
        timer = cast("Timer", published)
        _, partition, name = timer_parts(timer.id)
        query = JobQuery(job_results.token_of(headers) or b"", timer=name, due_ms=timer.due, scope=self._scope(topic))
        return SubmittedJob(self.watch, JobAddress(topic, partition, query), decode)

    async def _submit_named[R](
        self,
        route: TopicRoute,
        value: Value,
        decode: Callable[[bytes], R],
        options: SubmitOptions,
        headers: list[Header],
    ) -> SubmittedJob[R]:
        given = [option for option, one in options.items() if one is not None and one is not False]
        if others := sorted(set(given) - _NAMED_OPTIONS):
            hint = "a name already refuses a second job; a running function can also call job.add_name"
            raise CorgiError("invalid-argument", f"name cannot be combined with {' or '.join(others)}", hint=hint)
        token, timeout = job_results.token_of(headers) or b"", options.get("timeout")
        fields = as_bytes(options.get("key"), "key"), as_bytes(value, "value"), with_current_trace(headers) or []
        name, due = job_name(options["name"]), due_time(options.get("delay"), options.get("deliver_at"))
        timeout_s = 0.0 if timeout is None else seconds(timeout, "timeout")
        holder = await submit_named(self._shell, route, name, token, fields, options.get("partition"), due, timeout_s)
        return SubmittedJob(self.watch, holder, decode, duplicate=holder.query.token != token)

    async def _submit_unique[R](
        self,
        topic: str,
        value: Value,
        decode: Callable[[bytes], R],
        options: SubmitOptions,
        headers: list[Header],
        once: Once,
    ) -> SubmittedJob[R]:
        """Submit a unique job. A holder that is past its expiry would never run, so it gives up the name."""
        name = _unique_name(options)
        timeout = options.get("timeout")
        timeout_s = 0.0 if timeout is None else seconds(timeout, "timeout")
        began = self._shell.loop.time()
        job = await self._submit_once(topic, value, decode, options, headers, once, name)
        if not job.duplicate:
            return job
        check = _expire_if_overdue(self._shell, job._address)
        if not await read_before_write(self._shell, check, time_left(self._shell, timeout_s, began)):
            return job
        if timeout_s:
            options = {**options, "timeout": time_left(self._shell, timeout_s, began)}
        others = [header for header in headers if header[0] != job_results.TOKEN]
        headers = with_token(others, new_token(self._shell))  # the cluster remembers the first token as a duplicate
        return await self._submit_once(topic, value, decode, options, headers, once, name)

    @write_call
    async def _submit_once[R](
        self,
        topic: str,
        value: Value,
        decode: Callable[[bytes], R],
        options: SubmitOptions,
        headers: list[Header],
        once: Once,
        unique: bytes = b"",
    ) -> SubmittedJob[R]:
        """Submit a delayed, deduplicated or unique job. Its token is the request's, which the cluster remembers."""
        token = job_results.token_of(headers) or b""
        timeout = options.get("timeout")
        timeout_s = 0.0 if timeout is None else seconds(timeout, "timeout")
        fields = as_bytes(options.get("key"), "key"), as_bytes(value, "value"), with_current_trace(headers) or []
        for _ in range(NAME_ATTEMPTS):
            partition, reply = await send_once(
                self._gatherer, topic, fields, None, options.get("partition"), once, bytes.fromhex(token.decode()),
                timeout_s, unique,
            )  # fmt: skip
            query = JobQuery(reply.token.hex().encode(), reply.offset, reply.timer, max(reply.due_ms, 0))
            address = JobAddress(topic, partition, replace(query, scope=self._scope(topic)))
            if not query.token:  # a timer's name was in use, and only that timer has the first job's token
                holder = await current_query(self._shell, address)
                if holder is None:
                    continue
                if not holder.token:
                    text = f"the timer_id {once.timer_id!r} belongs to a message that was published, not submitted"
                    raise CorgiError("duplicate", text, hint="cancel that message, or pass replace=True")
                address = address._replace(query=JobQuery(holder.token, -1, query.timer, query.due_ms))
            return SubmittedJob(self.watch, address, decode, duplicate=reply.duplicate)
        raise CorgiError("unsettled", f"the timer_id {once.timer_id!r} is being used by other jobs")


async def _withdraw[R](submitting: asyncio.Task[SubmittedJob[R]]) -> None:
    try:
        await (await submitting).cancel()
    except CorgiError as error:
        logger.debug("an abandoned request was not cancelled, and will expire: %s", error)


async def _expire_if_overdue(shell: Shell, address: JobAddress) -> bool:
    """Return whether a job has expired. Without a worker, only a request for its state makes the leader notice that."""
    topic, partition, query = address
    report = (await ask_about(shell, topic, partition, [query], 0, values=False)).reports[0]
    if report.state not in ("ready", "retrying") or report.query is None:
        return report.state == "expired"
    if not 0 < report.query.expires_ms <= shell.wall() * 1000:
        return False
    reply = await ask_about(shell, topic, partition, [report.query], EXPIRY_WAIT_S, values=False)
    return any(one.state not in job_results.UNFINISHED for one in reply.reports)


def _unique_name(options: SubmitOptions) -> bytes:
    """Validate the options of a unique job, and return its name."""
    given = [name for name in ("dedup_id", "dedup_for", "timer_id", "partition") if options.get(name) is not None]
    if options.get("replace", False) is not False:
        given.append("replace")
    if given:
        raise CorgiError("invalid-argument", f"unique cannot be combined with {' or '.join(given)}")
    return short_id(options.get("unique"), "unique", DEDUP_ID_BYTES_MAX)


def _check_options(options: RequestOptions, allowed: frozenset[str], call: str) -> None:
    if options and (unknown := sorted(options.keys() - allowed)):
        raise CorgiError("invalid-argument", f"{call} has no option {', '.join(unknown)}")
