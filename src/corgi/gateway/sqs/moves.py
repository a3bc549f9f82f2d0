"""Message move tasks, which return the messages of a dead-letter queue to their sources or to another queue.

A task runs in the gateway that started it, with its caller's rights. Its state is a label of the dead-letter queue, so
any gateway can list or cancel it. A task whose state is no longer updated has lost its gateway, and counts as failed.
A task ends when its source or its destination is deleted, even if another queue has taken the name.

A message that has no source queue is skipped. It stays leased until the task ends, so that polls reach the others.

Invariant: a message is deleted only after its copy is stored, and a repeated copy has the same deduplication ID.
"""

from __future__ import annotations

import asyncio
import contextlib
from secrets import token_hex
from time import time
from typing import Any

import msgspec

from corgi import Corgi, Leased, Verdict
from corgi._internal import count_messages
from corgi.base import dead_letters
from corgi.base.errors import CorgiError
from corgi.base.origin_headers import DEDUP_ID
from corgi.gateway.problems import logger
from corgi.gateway.sqs import records
from corgi.gateway.sqs.administration import sources_of
from corgi.gateway.sqs.errors import SqsError, invalid, within
from corgi.gateway.sqs.queues import ATTRIBUTE, GROUP, Call, Queue, alter_queue, find_queue, name_in_arn
from corgi.gateway.sqs.sending import Outgoing, publish_in_order
from corgi.gateway.sqs.shapes import CancelMove, ListMoves, Result, StartMove
from corgi.integration import PollTerms, poll_leases

TASK, CANCELLED = ATTRIBUTE + "move.", ATTRIBUTE + "cancelled"
TASKS_MAX = 10  # that a queue remembers
RATE_MAX = 500  # messages per second
STEP_MESSAGES = 100
SKIPPED_MAX = 1_000  # messages without a source, after which a task fails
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


Skipped = dict[tuple[int, int], str]  # the latest receipt, by partition and offset
_decode_task = msgspec.json.Decoder(Task).decode


async def start_message_move_task(call: Call, request: StartMove) -> Result:
    source, rate = await _queue_of(call, request.source_arn), request.max_number_of_messages_per_second
    rate = 0 if rate is None else within("MaxNumberOfMessagesPerSecond", rate, 1, RATE_MAX)
    destination = await _queue_of(call, request.destination_arn) if request.destination_arn else None
    if destination is not None and (destination.fifo != source.fifo or destination.name == source.name):
        raise invalid("The destination must be another queue of the same type as the source, standard or FIFO.")
    if not await sources_of(call, source):
        raise invalid(f"The source {source.name!r} must be the dead-letter queue of another queue.")
    earlier = _tasks_of(source)
    if earlier and earlier[0].status in ("RUNNING", "CANCELLING"):
        raise SqsError("UnsupportedOperation", f"A task is already moving the messages of {source.name!r}.")
    stats, now_ms = await count_messages(call.mq.queues, source.name, GROUP), int(time() * 1000)
    number, total = earlier[0].number + 1 if earlier else 0, stats.ready + stats.retrying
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
            skipped: Skipped = {}
            try:
                task.status = await _move_all(mq, source, destination, task, skipped, call.gateway.stopping)
            except (CorgiError, SqsError) as error:
                task.status, task.reason = "FAILED", error.message[:300]
            if await _refreshed(mq, source) is not None:
                with contextlib.suppress(CorgiError):  # their leases end anyway
                    await mq.leases.settle(source.name, [Verdict(one, "extend", 0) for one in skipped.values()])
                await _store(mq, source, task)
    except CorgiError as error:
        logger.warning("the end of the task that moved the messages of %s was not recorded: %s", source.name, error)


async def _move_all(
    mq: Corgi, source: Queue, destination: Queue | None, task: Task, skipped: Skipped, stopping: asyncio.Event
) -> str:
    """Move as many messages as were visible at the start, and return the final status."""
    now = asyncio.get_running_loop().time
    reported_at = now()
    while (remaining := task.total - task.moved - len(skipped)) > 0:
        if len(skipped) >= SKIPPED_MAX:
            return "FAILED"
        current, began = await _refreshed(mq, source), now()
        if current is None or current.config.get(CANCELLED) == task.id:
            return "CANCELLED"
        if stopping.is_set():
            raise invalid("The gateway that ran the task has stopped. Start another task.")
        if began - reported_at >= REPORT_S:
            await _store(mq, source, task)
            reported_at = began
        limit = min(task.rate or STEP_MESSAGES, STEP_MESSAGES, remaining)
        found = await poll_leases(mq.leases, source.name, PollTerms(GROUP, limit, LEASE_S, 1.0, not source.fifo))
        if not found:
            break
        moved_before = task.moved
        await _move(mq, source, destination, task, found, skipped)
        if skipped:
            task.reason = _why_skipped(source, len(skipped))
        if task.rate and len(found) < remaining:
            await asyncio.sleep(began + (task.moved - moved_before) / task.rate - now())
    return "FAILED" if skipped and not task.moved else "COMPLETED"


def _why_skipped(source: Queue, count: int) -> str:
    reason = f"CouldNotDetermineMessageSource: {count} of the messages had no source queue, and stayed."
    blocked = " They can block the later messages of their groups." if source.fifo else ""
    return f"{reason}{blocked} Give a DestinationArn to move them."


async def _move(
    mq: Corgi, source: Queue, destination: Queue | None, task: Task, found: list[Leased], skipped: Skipped
) -> None:
    """Copy messages and delete them, or add them to ``skipped``. Those whose copy failed become visible again."""
    stored = [False] * len(found)
    try:
        for queue in (source, destination):  # after the poll, which finds the source by its name
            if queue is not None and await _refreshed(mq, queue) is None:
                raise invalid(f"The queue {queue.name!r} was deleted while the task was running.")
        copies = [_copy(leased, task.destination) for leased in found]
        queues = {name for name in {copy.topic for copy in copies} if await find_queue(mq, name)}
        for leased, copy in zip(found, copies, strict=True):
            if copy.topic not in queues:
                skipped[leased.message.partition, leased.message.offset] = leased.receipt
        found = [leased for leased, copy in zip(found, copies, strict=True) if copy.topic in queues]
        copies = [copy for copy in copies if copy.topic in queues]
        stored = [False] * len(found)
        published = await publish_in_order(mq, copies, int(time() * 1000))
        stored = [not isinstance(one, CorgiError) for one in published]
    finally:
        verdicts = [Verdict(one.receipt, "ack" if ok else "extend", 0) for one, ok in zip(found, stored, strict=True)]
        settled = await mq.leases.settle(source.name, verdicts)
    task.moved += sum(stored)
    for error in (*published, *settled):
        if isinstance(error, CorgiError):
            raise error


async def _refreshed(mq: Corgi, queue: Queue) -> Queue | None:
    """Return a queue's current settings, or None if it was deleted. A new queue of the same name has another ID."""
    current = await find_queue(mq, queue.name)
    return current if current is not None and current.id == queue.id else None


def _copy(leased: Leased, destination: str) -> Outgoing:
    """As in SQS, the copy is a new message, with another MessageId."""
    message, headers = leased.message, dict(leased.message.headers)
    topic = destination or (headers.get(dead_letters.TOPIC) or b"").decode(errors="replace")
    dedup_id = dead_letters.copy_id(message.topic, message.partition, message.offset, message.timestamp)
    kept = [header for header in message.headers if header[0] not in _NOT_COPIED]
    return Outgoing(
        topic, message.value or b"", message.key or None, kept, dedup_id, dead_letters.COPY_WINDOW_MS // 1000
    )
