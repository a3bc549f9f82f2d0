"""ReceiveMessage, and the actions on receipt handles. A visibility timeout is a timed lease."""

from collections.abc import Sequence
from time import time

from corgi import Leased, Verdict
from corgi.base.errors import CorgiError, without_tracebacks
from corgi.gateway.sqs.batches import ENTRIES_MAX, Outcome, batch_result, check_entries, single_result
from corgi.gateway.sqs.errors import SqsError, missing, sqs_error, within
from corgi.gateway.sqs.queues import GROUP, NUMBERS, Call, Queue
from corgi.gateway.sqs.records import Reader
from corgi.gateway.sqs.sending import checked_token
from corgi.gateway.sqs.shapes import Batch, ReceiveMessage, Result, Settle
from corgi.integration import PollTerms, poll_leases


async def receive_message(call: Call, request: ReceiveMessage) -> Result:
    queue, attempt_id = await call.queue(request.queue_url), request.receive_request_attempt_id
    terms = PollTerms(
        GROUP,
        within("MaxNumberOfMessages", request.max_number_of_messages, 1, ENTRIES_MAX),
        _seconds(queue, "VisibilityTimeout", "VisibilityTimeout", request.visibility_timeout),
        _seconds(queue, "WaitTimeSeconds", "ReceiveMessageWaitTimeSeconds", request.wait_time_seconds),
        unordered=not queue.fifo,
        attempt_id=checked_token("ReceiveRequestAttemptId", attempt_id) if attempt_id and queue.fifo else "",
    )
    found: list[Leased] = []
    async with call.gateway.open_stream(call.scope).running():  # it ends if the client leaves or the gateway stops
        found = await poll_leases(call.mq.leases, queue.name, terms)
    system = [*request.attribute_names, *request.message_system_attribute_names]
    reader = Reader(call, queue, system, request.message_attribute_names, int(time() * 1000))
    return {"Messages": list(map(reader.message, found))} if found else {}


def _seconds(queue: Queue, name: str, attribute: str, given: int | None) -> int:
    return queue.number(attribute) if given is None else within(name, given, *NUMBERS[attribute][:2])


async def delete_message(call: Call, request: Settle) -> Result:
    single_result(await _delete(call, await call.queue(request.queue_url), [request]))
    return None


async def delete_message_batch(call: Call, request: Batch[Settle]) -> Result:
    queue = await call.queue(request.queue_url)
    check_entries(request.entries)
    return batch_result(request.entries, await _delete(call, queue, request.entries))


async def change_message_visibility(call: Call, request: Settle) -> Result:
    single_result(await _change(call, await call.queue(request.queue_url), [request]))
    return None


async def change_message_visibility_batch(call: Call, request: Batch[Settle]) -> Result:
    queue = await call.queue(request.queue_url)
    check_entries(request.entries)
    return batch_result(request.entries, await _change(call, queue, request.entries))


async def _delete(call: Call, queue: Queue, entries: Sequence[Settle]) -> list[Outcome]:
    """As in SQS, an outdated handle succeeds, and deletes nothing if the message has been received again."""
    outcomes: list[Outcome] = [missing("ReceiptHandle") if one.receipt_handle is None else {} for one in entries]
    verdicts = {
        at: Verdict(one.receipt_handle, "ack") for at, one in enumerate(entries) if one.receipt_handle is not None
    }
    for at, failed in zip(verdicts, await call.mq.leases.settle(queue.name, list(verdicts.values())), strict=True):
        if failed is not None and failed.code != "not-delivered":
            outcomes[at] = _failure(failed)
    return outcomes


async def _change(call: Call, queue: Queue, entries: Sequence[Settle]) -> list[Outcome]:
    outcomes: list[Outcome] = []
    verdicts: dict[int, Verdict] = {}
    for at, entry in enumerate(entries):
        try:
            if entry.receipt_handle is None:
                raise missing("ReceiptHandle")
            if entry.visibility_timeout is None:
                raise missing("VisibilityTimeout")
            seconds = within("VisibilityTimeout", entry.visibility_timeout, *NUMBERS["VisibilityTimeout"][:2])
        except SqsError as error:
            outcomes.append(without_tracebacks(error))
        else:
            outcomes.append({})
            verdicts[at] = Verdict(entry.receipt_handle, "extend", seconds)
    for at, failed in zip(verdicts, await call.mq.leases.settle(queue.name, list(verdicts.values())), strict=True):
        if failed is not None:
            outcomes[at] = _failure(failed)
    return outcomes


def _failure(error: CorgiError) -> SqsError:
    if error.code == "not-delivered":
        return SqsError("MessageNotInflight", "The message was deleted, or its visibility timeout has ended.")
    if error.code in ("invalid-argument", "offset-out-of-range"):
        return SqsError("ReceiptHandleIsInvalid", f"The receipt handle is not valid: {error.message}.")
    return sqs_error(error)
