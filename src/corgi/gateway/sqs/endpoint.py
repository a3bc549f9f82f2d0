"""The HTTP side of the SQS API: recognising its requests, decoding them, and encoding results and errors.

The requests bypass the web framework, because the action is not in the path, and because they are a hot path.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable
from os import urandom
from typing import Any

import msgspec
from litestar.types import Scope

from corgi._internal import DECODER_LOCK
from corgi.base.errors import CorgiError, without_tracebacks
from corgi.base.limits import KIB
from corgi.gateway.bodies import decode_json
from corgi.gateway.context import Gateway
from corgi.gateway.problems import error_of
from corgi.gateway.sqs import administration, moves, query, receiving, sending, shapes
from corgi.gateway.sqs.errors import SqsError, invalid, missing, sqs_error
from corgi.gateway.sqs.login import Login
from corgi.gateway.sqs.queues import Call
from corgi.gateway.sqs.records import uuid_of
from corgi.gateway.sqs.shapes import Result

THREAD_FROM_BYTES = 64 * KIB  # a larger form takes too long to parse in the event loop
_TARGET = b"x-amz-target"
_SQS_HEADERS = {_TARGET: b"AmazonSQS.", b"authorization": b"AWS"}  # with the start of their values
_SQS_PARAMETER = re.compile(rb"(?:^|&)(?:Action|AWSAccessKeyId|X-Amz-Credential)=")
_REQUIRED = "Object missing required field `"

ACTIONS: dict[str, tuple[Any, Callable[[Call, Any], Awaitable[Result]]]] = {
    "AddPermission": (shapes.OfQueue, administration.change_permissions),
    "CancelMessageMoveTask": (shapes.CancelMove, moves.cancel_message_move_task),
    "ChangeMessageVisibility": (shapes.Settle, receiving.change_message_visibility),
    "ChangeMessageVisibilityBatch": (shapes.Batch[shapes.Settle], receiving.change_message_visibility_batch),
    "CreateQueue": (shapes.CreateQueue, administration.create_queue),
    "DeleteMessage": (shapes.Settle, receiving.delete_message),
    "DeleteMessageBatch": (shapes.Batch[shapes.Settle], receiving.delete_message_batch),
    "DeleteQueue": (shapes.OfQueue, administration.delete_queue),
    "GetQueueAttributes": (shapes.GetQueueAttributes, administration.get_queue_attributes),
    "GetQueueUrl": (shapes.GetQueueUrl, administration.get_queue_url),
    "ListDeadLetterSourceQueues": (shapes.Listing, administration.list_dead_letter_source_queues),
    "ListMessageMoveTasks": (shapes.ListMoves, moves.list_message_move_tasks),
    "ListQueueTags": (shapes.OfQueue, administration.list_queue_tags),
    "ListQueues": (shapes.Listing, administration.list_queues),
    "PurgeQueue": (shapes.OfQueue, administration.purge_queue),
    "ReceiveMessage": (shapes.ReceiveMessage, receiving.receive_message),
    "RemovePermission": (shapes.OfQueue, administration.change_permissions),
    "SendMessage": (shapes.Send, sending.send_message),
    "SendMessageBatch": (shapes.Batch[shapes.Send], sending.send_message_batch),
    "SetQueueAttributes": (shapes.SetQueueAttributes, administration.set_queue_attributes),
    "StartMessageMoveTask": (shapes.StartMove, moves.start_message_move_task),
    "TagQueue": (shapes.TagQueue, administration.tag_queue),
    "UntagQueue": (shapes.UntagQueue, administration.untag_queue),
}


def is_sqs(scope: Scope) -> bool:
    """Return whether a request is meant for SQS, even if it is invalid.

    No other route may answer one, because a sender that checks only the status would take a page for success.
    """
    if "method" not in scope:  # a WebSocket
        return False
    for name, value in scope["headers"]:
        if name in _SQS_HEADERS and value.startswith(_SQS_HEADERS[name]):
            return True
    first = scope["path"].lstrip("/").partition("/")[0]
    if first == "v1":  # a webhook's URL may have any parameters
        return False
    if first.isdigit() or _SQS_PARAMETER.search(scope["query_string"]):
        return True
    return not first and scope.get("method") == "POST"


async def serve_sqs(gateway: Gateway, scope: Scope, receive: Any, send: Any, refusal: CorgiError | None) -> None:
    """Answer a request for which ``is_sqs`` holds, with ``refusal`` if there is one."""
    target, request_id = None, uuid_of(urandom(16))
    for name, value in scope["headers"]:
        if name == _TARGET:
            target = value.decode("latin-1")
    status, headers = 200, [(b"x-amzn-requestid", request_id.encode()), (b"x-content-type-options", b"nosniff")]
    try:
        if refusal is not None:
            raise refusal
        if scope.get("method") not in ("GET", "POST"):
            raise SqsError("InvalidAction", "An SQS request must be a POST or a GET.")
        login = Login(gateway, scope)
        body = await login.read_body(receive)
        if target is not None:
            action, request = decode_json_request(target, body)
        elif len(form := body + b"&" + scope["query_string"]) < THREAD_FROM_BYTES:
            action, request = decode_query_request(form)
        else:
            action, request = await asyncio.to_thread(decode_query_request, form)
        call = Call(gateway, scope, login, await login.client())
        result = await ACTIONS[action][1](call, request)
        body = query.result_xml(action, result, request_id) if target is None else msgspec.json.encode(result or {})
    except Exception as exception:  # noqa: BLE001 - ``error_of`` logs the unexpected ones
        error = exception if isinstance(exception, SqsError) else sqs_error(error_of(exception))
        without_tracebacks(exception)
        status = error.status
        if target is None:
            body = query.error_xml(error, request_id)
        else:  # SDKs report the code of the query protocol, so that programs need not change
            headers.append(
                (b"x-amzn-query-error", f"{error.code};{'Sender' if error.by_sender else 'Receiver'}".encode())
            )
            body = msgspec.json.encode({"__type": f"com.amazonaws.sqs#{error.name}", "message": error.message})
    headers.append((b"content-type", b"text/xml" if target is None else b"application/x-amz-json-1.0"))
    headers.append((b"content-length", b"%d" % len(body)))
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


def decode_json_request(target: str, body: bytes) -> tuple[str, Any]:
    """Return the action in an ``X-Amz-Target`` header, and its request. Raises SqsError."""
    action = target.removeprefix("AmazonSQS.")
    try:
        return action, decode_json(body or b"{}", _shape_of(action))
    except CorgiError as error:
        raise _missing_in(error.message) or SqsError("SerializationException", error.message) from None


def decode_query_request(form: bytes) -> tuple[str, Any]:
    """Return the action of a form, and its request. Raises SqsError."""
    members = query.parse_form(form)
    action = members.get("Action")
    if not action or not isinstance(action, str):
        raise SqsError("MissingAction", "The request needs an X-Amz-Target header or the parameter Action.")
    try:
        with DECODER_LOCK:
            return action, msgspec.convert(members, _shape_of(action), strict=False)
    except msgspec.ValidationError as error:
        raise _missing_in(str(error)) or invalid(f"A parameter is invalid: {error}.") from None


def _shape_of(action: str) -> Any:
    if action not in ACTIONS:
        raise SqsError("InvalidAction", f"SQS has no action {action[:100]!r}.")
    return ACTIONS[action][0]


def _missing_in(message: str) -> SqsError | None:
    name = message.partition(_REQUIRED)[2].partition("`")[0]
    return missing(name) if name else None
