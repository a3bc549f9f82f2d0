"""``SubmittedJob``, the handle of a job whose outcome a caller can wait for."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any, cast, override

import msgspec
from msgspec.structs import replace

from corgi.base.errors import BY_CODE, CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.job_results import UNFINISHED, State
from corgi.client.arguments import Duration, seconds
from corgi.client.journals.listing import JobStep
from corgi.client.transport.write_calls import write_call
lazy from corgi.client.job_ids import ANY_PARTITION, JobAddress, check_not_withheld
lazy from corgi.client.journals.requests import send_value
lazy from corgi.client.journals.step_reader import StepReader
lazy from corgi.client.results.watch import JobWatch, Report, ask_about
lazy from corgi.client.transport.requests import ask_for, route_of
lazy from corgi.client.transport.shell import Shell
lazy from corgi.client.values.supplements import supplemented
lazy from corgi.wire.delay_messages import CancelTimer, CancelTimerReply
lazy from corgi.wire.flow_messages import SendValueReply
lazy from corgi.wire.group_bounds import NAME_CHARS_MAX
lazy from corgi.wire.outcome_messages import CancelSubmittedJob, CancelSubmittedJobReply, JobQuery, JobReport

CANCEL_S = 30.0  # a new leader first waits for the workers
CANCEL_ATTEMPTS = 20
_ENDINGS = {
    "dead": "has failed",
    "cancelled": "was cancelled",
    "purged": "was purged",
    "expired": "has expired",
    "skipped": "was skipped",
    "filtered": "was filtered out",
    "no_result": "was acknowledged without a result, by a consumer that stores none",
    "deleted": "was deleted with its topic, or is missing from a restored backup",
    "not_found": "was not found",
    "result_expired": "has ended, but its outcome is no longer stored",
}


class JobStatus(msgspec.Struct, frozen=True):
    """The state of a submitted job.

    Attributes:
        state: "delayed", "ready", "running", "retrying" or "waiting" until the job ends. Then "succeeded", "dead",
            "cancelled", "purged", "expired", "skipped", "filtered", "no_result", "deleted" or "result_expired". A wrong
            ID is "not_found". A name, or a job from an outbox, is "unknown" while the cluster has no record of it.
        error: The error of a dead job, or a further explanation of another ending, or "".
        progress: The value of its handler's last call of `message.progress`, or None.
        steps: The steps of a function's job, with its children. While it waits for one, its state is "waiting".
            From the failure or the cancellation of a saga until its end, it is "undoing".
    """

    state: State
    error: str = ""
    progress: Any = None
    steps: tuple[JobStep, ...] = ()

    @property
    def ended(self) -> bool:
        """Whether the job has ended, in any way."""
        return self.state not in UNFINISHED


class JobFailed(CorgiError):
    """A job has ended without a result. The code is `job-failed`, or `result-expired` if the outcome is too old.

    Attributes:
        id: The job's ID.
        state: How it has ended, as in `JobStatus`.
        error: The error of a dead job, or a further explanation, or "".
    """

    def __init__(self, id: str, state: State, error: str = "") -> None:
        text = f"the job {id} {_ENDINGS.get(state, 'has ended')}" + (f": {error}" if error else "")
        super().__init__("result-expired" if state == "result_expired" else "job-failed", text)
        self.id = id
        self.state = state
        self.error = error


class SubmittedJob[R]:
    """A job from `Corgi.submit` or `Corgi.job`."""

    def __init__(
        self, watch: JobWatch, address: JobAddress, decode: Callable[[bytes], R], *, duplicate: bool = False
    ) -> None:
        self._watch = watch
        self._address = address
        self._located = address  # a job from an outbox gets its position later
        self._decode = decode
        self._duplicate = duplicate

    @override
    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.id!r})"

    @property
    def id(self) -> str:
        """The ID for `mq.job` and `mq.jobs`. Keep it as private as the result."""
        return self._address.id

    @property
    def duplicate(self) -> bool:
        """Whether nothing was submitted, as this earlier job has its `dedup_id`, `timer_id`, `unique` or `name`."""
        return self._duplicate

    async def result(self, timeout: Duration | None = "1m") -> R:
        """Wait until the job has ended, and return its result, which is None if the handler has returned None.

        Args:
            timeout: How long to wait. None waits without a limit.

        Raises:
            JobFailed: The job has ended without a result, or its result has expired.
            CorgiError: `timeout`, after which the job continues and you can wait again, or `codec`.
                `permission-denied` for another user's named or duplicate job, unless you may read the topic.
        """
        report = (await self._wait(None, _deadline(self._watch.shell, timeout))).job
        if report.state != "succeeded":
            raise JobFailed(self.id, cast("State", report.exact or report.state), report.error)
        return cast("R", None) if report.value is None else self._decode(supplemented(report.value, report.supplement))

    async def status(self) -> JobStatus:
        """Return the job's current state and progress, without waiting for it to end."""
        if not await self._is_known():
            return JobStatus("unknown")
        report = await self._watch.report(self._with_progress(), wait=False)
        return await self._status_of(report, None, StepReader(self._watch.shell))

    async def follow(self, timeout: Duration | None = "1m") -> AsyncIterator[JobStatus]:
        """Yield the job's current status, then each newer progress, and finally its ending.

        Args:
            timeout: How long to wait for each further status. None waits without a limit.

        Raises:
            CorgiError: `timeout`, during iteration.
        """
        if not await self._is_known():
            yield JobStatus("unknown")
            try:
                async with asyncio.timeout_at(_deadline(self._watch.shell, timeout)):
                    self._located = await self._watch.await_location(self._located)
            except TimeoutError:
                raise self._timeout() from None
        address, reader = self._with_progress(), StepReader(self._watch.shell)
        report = await self._watch.report(address, wait=False)
        status = await self._status_of(report, None, reader)
        yield status
        while not status.ended:
            address = address._replace(query=report.job.query or address.query)
            report = await self._wait(address, _deadline(self._watch.shell, timeout))
            status = await self._status_of(report, status.progress, reader)
            yield status

    async def send(self, name: str, value: object, *, type_: object = None, dedup_id: str | None = None) -> bool:
        """Send a value to the job's `wait_for` or `receive` with this name, before or while it waits.

        Args:
            name: The name of the wait, which returns the first value, or of the mailbox.
            value: Anything that has a JSON form of at most 512 KiB, and would arrive equal as its type.
            type_: The type that the flow names, such as `dict[str, Decimal]`. By default, the value's class.
            dedup_id: The job ignores the value if one of its last 1,000 has had this name and ID.

        Returns:
            Whether the job has this value. False means that the wait has another one, or that the wait, the mailbox
            or the job has ended. A job accepts any value before it waits, and a dead job for the retry of its letter.

        Raises:
            CorgiError: `codec`, `record-too-large`, `too-many-steps`, or `unknown-job` as for `cancel`.
        """
        return (await self._send(name, value, dedup_id, type_)).counts

    @write_call
    async def _send(self, name: str, value: object, dedup_id: str | None, type_: object = None) -> SendValueReply:
        shell = self._watch.shell
        return await send_value(shell, await known_address(shell, self._located), name, value, dedup_id, type_)

    async def _status_of(self, report: Report, progress: object, reader: StepReader) -> JobStatus:
        status = _status_of(report.job, progress)
        if not report.has_steps:
            return status
        await reader.refresh(self._located, has_ended=status.ended)
        status = replace(status, steps=reader.steps)
        if status.ended or not (reader.is_undoing or reader.is_waiting):
            return status
        return replace(status, state="undoing" if reader.is_undoing else "waiting")

    @write_call
    async def cancel(self) -> bool:
        """Cancel the job, like `mq.jobs.cancel`, with the right to publish. Return False if it has ended.

        A job that is still delayed is never published, as with `mq.timers.cancel`, so no consumer group receives it.
        A flow with an open saga first undoes that.

        Raises:
            CorgiError: `unknown-job` while its state is "unknown". The job is not cancelled, and may still run.
        """
        shell = self._watch.shell
        address = await known_address(shell, self._located)
        check_not_withheld(address)
        query: JobQuery | None = address.query
        for _ in range(CANCEL_ATTEMPTS):  # a timer may fire meanwhile, or be debounced
            if query is not None and query.offset < 0:
                query = await current_query(shell, address)
            if query is None:
                break
            try:
                await _cancel(shell, address._replace(query=query))
            except CorgiError as error:
                if error.code in ("job-over", "unknown-partition"):
                    break
                if error.code == "unknown-topic":  # this raises if only the results topic is missing
                    query = await current_query(shell, address)
                elif error.code != "timer-over":
                    raise
            else:
                return True
        else:
            raise CorgiError("unsettled", f"the job {self.id} was debounced {CANCEL_ATTEMPTS} times during the call")
        return False

    def _with_progress(self) -> JobAddress:
        return self._located._replace(query=replace(self._located.query, progress_after=-1))

    async def _is_known(self) -> bool:
        found = await self._watch.locate(self._located)
        self._located = found or self._located
        return found is not None

    async def _wait(self, address: JobAddress | None, deadline: float | None) -> Report:
        try:
            async with asyncio.timeout_at(deadline):
                if self._located.partition == ANY_PARTITION:
                    self._located = await self._watch.await_location(self._located)
                return await self._watch.report(address or self._located, wait=True)
        except TimeoutError:
            raise self._timeout() from None

    def _timeout(self) -> CorgiError:
        if self._located.partition == ANY_PARTITION:
            return CorgiError("timeout", f"the job {self.id} was not found in time", hint=BY_CODE["unknown-job"].hint)
        hint = "the job continues; wait again, or look at its status"
        return CorgiError("timeout", f"the job {self.id} has not ended in time", hint=hint)


async def known_address(shell: Shell, address: JobAddress) -> JobAddress:
    """Return an address that has a partition. Raises "unknown-job"."""
    found = await JobWatch(shell).locate(address)
    if found is None:
        raise CorgiError("unknown-job", f"the cluster has no record of the job {address.id}")
    return found


async def current_query(shell: Shell, address: JobAddress) -> JobQuery | None:
    """Return where a job is now, or None if it has ended. Its offset is -1 while it is a timer."""
    check_not_withheld(address)
    reply = await ask_about(shell, address.topic, address.partition, [address.query], 0, values=False)
    if reply.reports[0].state == "unknown":  # its records have expired since it was located
        return None
    return reply.reports[0].query


async def _cancel(shell: Shell, address: JobAddress) -> None:
    """Cancel a message or a timer, but not another job that has taken its offset or its name."""
    topic, partition, query = address
    route = await route_of(shell, topic)
    if partition >= route.partitions:
        raise CorgiError("unknown-partition")
    home = int(route.groups[partition])
    if query.offset < 0:
        timer = CancelTimer(query.timer, route.topic, partition, audited=True, offset=Offset(query.timer_offset))
        await ask_for(shell, timer, CancelTimerReply, group=home)
        return
    by = shell.process_name[:NAME_CHARS_MAX]
    request = CancelSubmittedJob(route.topic, partition, Offset(query.offset), query.token, shell.token().encode(), by)
    await ask_for(shell, request, CancelSubmittedJobReply, group=home, timeout_s=CANCEL_S)


def _deadline(shell: Shell, timeout: Duration | None) -> float | None:
    return None if timeout is None else shell.loop.time() + seconds(timeout, "timeout")


def _status_of(report: JobReport, progress: object) -> JobStatus:
    """Return the status in a report. ``progress`` is the last one known, which the report repeats only if it is new."""
    if report.progress is not None:
        try:
            progress = msgspec.json.decode(report.progress)
        except (msgspec.DecodeError, RecursionError) as error:
            raise CorgiError("codec", f"the job's progress is not JSON: {error}") from error
    return JobStatus(cast("State", report.exact or report.state), report.error, progress)
