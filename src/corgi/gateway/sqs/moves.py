"""Message move tasks, which return the messages of a dead-letter queue to their sources or to another queue.

A task runs in the gateway that started it, with its caller's rights. Its state is a label of the dead-letter queue, so
any gateway can list or cancel it. A task whose state is no longer updated has lost its gateway, and counts as failed.
A task ends when its source or its destination is deleted, even if another queue has taken the name.

A message that has no source queue is skipped. It stays leased until the task ends, so that polls reach the others.

Invariant: a message is deleted only after its copy is stored, and a repeated copy has the same deduplication ID.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from secrets import token_hex
from time import time
from typing import Any

import msgspec

from corgi import Corgi, Leased, Message, Receipt, Verdict
from corgi._internal import CopyId, count_messages, replay_copies
from corgi.base.errors import CorgiError
from corgi.base.jobs import dead_letters
from corgi.base.jobs.job_results import token_of
from corgi.base.jobs.origin_headers import DEDUP_ID
from corgi.gateway.problems import logger
from corgi.gateway.sqs import records
from corgi.gateway.sqs.administration import sources_of
from corgi.gateway.sqs.errors import SqsError, invalid, within
from corgi.gateway.sqs.queues import ATTRIBUTE, GROUP, Call, Queue, alter_queue, find_queue, name_in_arn
from corgi.gateway.sqs.sending import Outgoing, Published, publish_in_order
from corgi.gateway.sqs.shapes import CancelMove, ListMoves, Result, StartMove
from corgi.integration import PollTerms, poll_leases

TASK, CANCELLED = ATTRIBUTE + "move.", ATTRIBUTE + "cancelled"
TASKS_MAX = 10  # that a queue remembers
RATE_MAX = 500  # messages per second
STEP_MESSAGES = 100
SKIPPED_MAX = 1_000  # messages without a source, after which a task fails
UNDELETED_MAX = 10_000  # copied letters behind skipped messages
LEASE_S = 120
REPORT_S = 1.0
LOST_MS = 60_000  # without a report
_NOT_COPIED = dead_letters.OWN | {DEDUP_ID, records.MESSAGE_ID}


class Task(msgspec.Struct):
    """The stored state of a task. ``number`` counts the queue's tasks, and selects the label."""

    id: str
    number: int
    destination: str
    rate: int
    total: int
    started_ms: int
    updated_ms: int
    moved: int = 0
    status: str = "RUNNING"
    reason: str = ""


_decode_task = msgspec.json.Decoder(Task).decode


async def start_message_move_task(call: Call, request: StartMove) -> Result:
    source, rate = await _queue_of(call, request.source_arn), request.max_number_of_messages_per_second
    rate = 0 if rate is None else within("MaxNumberOfMessagesPerSecond", rate, 1, RATE_MAX)
    destination = await _queue_of(call, request.destination_arn) if request.destination_arn else None
    if destination is not None and (destination.fifo != source.fifo or destination.name == source.name):
        raise invalid("The destination must be another queue of the same type as the source, standard or FIFO.")
    if not await sources_of(call.mq, source):
        raise invalid(f"The source {source.name!r} must be the dead-letter queue of another queue.")
    earlier = _tasks_of(source)
    if earlier and earlier[0].status in ("RUNNING", "CANCELLING"):
        raise SqsError("UnsupportedOperation", f"A task is already moving the messages of {source.name!r}.")
    stats, now_ms = await count_messages(call.mq.queues, source.name, GROUP), int(time() * 1000)
    number, total = earlier[0].number + 1 if earlier else 0, stats.unsettled - stats.running
    task = Task(token_hex(16), number, destination.name if destination else "", rate, total, now_ms, now_ms)
    await _store(call.mq, source, task)
    call.gateway.run_in_background(_run(call, source, destination, task))
    return {"TaskHandle": f"{task.id}:{source.name}"}


async def list_message_move_tasks(call: Call, request: ListMoves) -> Result:
    source, limit = await _queue_of(call, request.source_arn), within("MaxResults", request.max_results, 1, TASKS_MAX)
    return {"Results": [_described(call, source, task) for task in _tasks_of(source)[:limit]]}


async def cancel_message_move_task(call: Call, request: CancelMove) -> Result:
    id_, _, name = request.task_handle.partition(":")
    source = await find_queue(call.mq, name)
    tasks = [task for task in _tasks_of(source) if task.id == id_ and task.status == "RUNNING"] if source else []
    if not tasks:
        raise SqsError("ResourceNotFoundException", "No running task has this TaskHandle.")
    await alter_queue(call.mq, name, {CANCELLED: id_})
    return {"ApproximateNumberOfMessagesMoved": tasks[0].moved}


async def _queue_of(call: Call, arn: str) -> Queue:
    if not (name := name_in_arn(arn)):
        raise invalid(f"{arn[:200]!r} is not the ARN of a queue.")
    if (queue := await find_queue(call.mq, name)) is None:
        raise SqsError("ResourceNotFoundException", f"The queue {name!r} does not exist.")
    return queue


def _tasks_of(source: Queue) -> list[Task]:
    """Return a queue's tasks, the newest first."""
    tasks: list[Task] = []
    for text in source.labels(TASK).values():
        with contextlib.suppress(msgspec.DecodeError):
            tasks.append(_decode_task(text))
    for task in [task for task in tasks if task.status == "RUNNING"]:
        cancelled = source.config.get(CANCELLED) == task.id
        if time() * 1000 - task.updated_ms <= LOST_MS:
            task.status = "CANCELLING" if cancelled else "RUNNING"
        elif cancelled:
            task.status = "CANCELLED"
        else:
            task.status, task.reason = "FAILED", "The gateway that ran the task has stopped. Start another task."
    return sorted(tasks, key=lambda task: -task.number)


def _described(call: Call, source: Queue, task: Task) -> dict[str, Any]:
    optional = {
        "TaskHandle": f"{task.id}:{source.name}" * (task.status == "RUNNING"),
        "DestinationArn": task.destination and call.arn_of(task.destination),
        "MaxNumberOfMessagesPerSecond": task.rate,
        "FailureReason": task.reason,
    }
    return {name: value for name, value in optional.items() if value} | {
        "Status": task.status,
        "SourceArn": call.arn_of(source.name),
        "ApproximateNumberOfMessagesMoved": task.moved,
        "ApproximateNumberOfMessagesToMove": task.total,
        "StartedTimestamp": task.started_ms,
    }


async def _store(mq: Corgi, source: Queue, task: Task) -> None:
    task.updated_ms = int(time() * 1000)
    await alter_queue(mq, source.name, {f"{TASK}{task.number % TASKS_MAX}": msgspec.json.encode(task).decode()})


# -- running a task ---------------------------------------------------------------------------------------------------


async def _run(call: Call, source: Queue, destination: Queue | None, task: Task) -> None:
    try:
        async with call.gateway.pool.lease(call.login.credentials) as mq:
            run = _Run(mq, source, destination, task, call.gateway.stopping)
            try:
                task.status = await run.move_all()
            except (CorgiError, SqsError) as error:
                task.status, task.reason = "FAILED", error.message[:300]
            if await _refreshed(mq, source) is not None:
                await run.release_skipped()
                await _store(mq, source, task)
    except CorgiError as error:
        logger.warning("the end of the task that moved the messages of %s was not recorded: %s", source.name, error)


class _CancelledError(Exception):
    """The task was cancelled, or its source was deleted."""


class _Run:
    """The work of one task."""

    def __init__(
        self, mq: Corgi, source: Queue, destination: Queue | None, task: Task, stopping: asyncio.Event
    ) -> None:
        self._mq = mq
        self._source = source
        self._destination = destination
        self._task = task
        self._stopping = stopping
        self._now = asyncio.get_running_loop().time
        self._reported_at = self._next_step_at = self._now()
        self._skipped: dict[tuple[int, int], str] = {}  # the latest receipt, by partition and offset
        self._blocked_groups: set[bytes | None] = set()  # of a FIFO queue, by skipped messages

    async def move_all(self) -> str:
        """Move as many messages as were visible at the start, and return the final status."""
        try:
            while self._step_limit() > 0:
                if len(self._skipped) >= SKIPPED_MAX:
                    return "FAILED"
                await self._begin_step()
                terms = PollTerms(GROUP, self._step_limit(), LEASE_S, 1.0, not self._source.fifo)
                found = await poll_leases(self._mq.leases, self._source.name, terms)
                if not found:
                    break
                await self._move(found)
            if self._blocked_groups:
                for origin in await sources_of(self._mq, self._source):
                    await self._move_blocked(origin)
        except _CancelledError:
            return "CANCELLED"
        return "FAILED" if self._skipped and not self._task.moved else "COMPLETED"

    async def release_skipped(self) -> None:
        verdicts = [Verdict(receipt, "extend", 0) for receipt in self._skipped.values()]
        with contextlib.suppress(CorgiError):  # their leases end anyway
            await self._mq.leases.settle(self._source.name, verdicts)

    def _step_limit(self) -> int:
        task = self._task
        return min(task.rate or STEP_MESSAGES, STEP_MESSAGES, task.total - task.moved - len(self._skipped))

    async def _begin_step(self) -> None:
        """Keep to the rate, check that the task may continue, and report its progress."""
        await asyncio.sleep(self._next_step_at - self._now())
        self._next_step_at = self._now()
        current = await _refreshed(self._mq, self._source)
        if current is None or current.config.get(CANCELLED) == self._task.id:
            raise _CancelledError
        if self._stopping.is_set():
            raise invalid("The gateway that ran the task has stopped. Start another task.")
        if self._now() - self._reported_at >= REPORT_S:
            self._reported_at = self._now()
            await _store(self._mq, self._source, self._task)

    async def _move(self, found: list[Leased]) -> None:
        """Copy messages and delete them, or skip them. Those that could not be copied become visible again."""
        stored = [False] * len(found)
        try:
            for queue in (self._source, self._destination):  # after the poll, which finds the source by its name
                if queue is not None and await _refreshed(self._mq, queue) is None:
                    raise invalid(f"The queue {queue.name!r} was deleted while the task was running.")
            found = await self._skip_unmovable(found)
            stored = [False] * len(found)
            published = await self._publish([one.message for one in found], self._task.destination)
            stored = [not isinstance(one, CorgiError) for one in published]
        finally:
            verdicts = [
                Verdict(one.receipt, "ack" if ok else "extend", 0) for one, ok in zip(found, stored, strict=True)
            ]
            settled = await self._mq.leases.settle(self._source.name, verdicts)
        _raise_first([*published, *settled])

    async def _skip_unmovable(self, found: list[Leased]) -> list[Leased]:
        """Skip the messages that have no queue to go to, and return the others."""
        targets = [_target_of(one.message, self._task.destination) for one in found]
        queues = {name for name in set(targets) if await find_queue(self._mq, name)}
        movable = []
        for leased, target in zip(found, targets, strict=True):
            if target in queues:
                movable.append(leased)
                continue
            self._skipped[leased.message.partition, leased.message.offset] = leased.receipt
            if self._source.fifo:
                self._blocked_groups.add(leased.message.key)
            count = f"{len(self._skipped)} or more messages have no source queue"
            self._task.reason = f"CouldNotDetermineMessageSource: {count}. Give a DestinationArn to move them."
        return movable

    async def _move_blocked(self, origin: Queue) -> None:
        """Move the letters of one queue that no poll can reach, because a skipped message leads their group.

        They are read without leases. Deleting them takes a scan, so it is done for many at once.
        """
        letters = self._mq.dead_letters(origin.name, group=GROUP)
        copied: set[str | None] = set()  # deduplication IDs

        async def delete_copied() -> None:
            if copied and await _refreshed(self._mq, self._source) is not None:
                await letters.drop(lambda letter: _copy_id(letter) in copied)
            copied.clear()

        after = None
        try:
            while self._step_limit() > 0:
                await self._begin_step()
                page = await letters.page(after=after, limit=self._step_limit())
                own = [one for one in page.items if one.topic == self._source.name]  # the policy may have changed
                blocked = [one for one in own if one.key in self._blocked_groups]
                published = await self._publish(blocked, origin.name)
                for letter, outcome in zip(blocked, published, strict=True):
                    if not isinstance(outcome, CorgiError):
                        copied.add(_copy_id(letter))
                _raise_first(published)
                if len(copied) >= UNDELETED_MAX:
                    await delete_copied()
                if (after := page.next) is None:
                    break
        finally:
            await delete_copied()

    async def _publish(self, letters: Sequence[Message[bytes]], destination: str) -> list[Published]:
        """Publish copies, and count them towards the progress and the rate."""
        copies = [_copy(one, destination) for one in letters]
        sources = {_target_of(one, "") for one in letters if token_of(one.headers)} & {one.topic for one in copies}
        replays = {name: await replay_copies(self._mq.dead_letters(name, group=GROUP)) for name in sources}
        now_ms = int(time() * 1000)
        continued = {}  # the submitted jobs that return to their own queue
        for index, (letter, copy) in enumerate(zip(letters, copies, strict=True)):
            replay = replays.get(copy.topic) if copy.topic == _target_of(letter, "") else None
            if replay is not None and replay.token_of(letter):
                headers = replay.headers_of(Message(headers=tuple(copy.headers)), letter, now_ms) or ()
                copies[index] = copy._replace(headers=headers, partition=replay.partition_of(letter))
                continued[index] = replay
        published = await publish_in_order(self._mq, copies, now_ms)
        for index, replay in continued.items():
            if isinstance(receipt := published[index], Receipt):
                await replay.record(copies[index].headers, receipt.partition, receipt.offset)
        self._task.moved += sum(not isinstance(one, CorgiError) for one in published)
        if self._task.rate:
            self._next_step_at += len(copies) / self._task.rate
        return published


def _raise_first(outcomes: Sequence[object]) -> None:
    for outcome in outcomes:
        if isinstance(outcome, CorgiError):
            raise outcome


async def _refreshed(mq: Corgi, queue: Queue) -> Queue | None:
    """Return a queue's current settings, or None if it was deleted. A new queue of the same name has another ID."""
    current = await find_queue(mq, queue.name)
    return current if current is not None and current.id == queue.id else None


def _copy(message: Message[bytes], destination: str) -> Outgoing:
    """As in SQS, the copy is a new message, with another MessageId."""
    topic, window_s = _target_of(message, destination), dead_letters.COPY_WINDOW_MS // 1000
    kept = [header for header in message.headers if header[0] not in _NOT_COPIED]
    id_ = _copy_id(message) if topic.endswith(".fifo") else CopyId(_copy_id(message))  # FIFO messages show their IDs
    return Outgoing(topic, message.value or b"", message.key or None, kept, id_, window_s)


def _target_of(message: Message[bytes], destination: str) -> str:
    return destination or (dict(message.headers).get(dead_letters.TOPIC) or b"").decode(errors="replace")


def _copy_id(message: Message[bytes]) -> str:
    return dead_letters.copy_id(message.topic, message.partition, message.offset, message.timestamp)
