"""Reports of failed jobs to Sentry, if the program has initialised its SDK.

A job is reported at its first failure, because its retries may last for a day. Its last failure is reported too, unless
that repeats the first. The process remembers what it has reported, and an event's ID is derived from the message and
the exception's class, so that Sentry can recognize a repetition from another process.
"""

import sys
from collections import OrderedDict
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from typing import Any
from uuid import NAMESPACE_URL, uuid5

from corgi.client.job_ids import job_id_of
from corgi.client.messages import Message

REMEMBERED_MAX = 10_000
# The modules of steps, waits and results.
_AWAITED = ("corgi.client.app.context", "corgi.client.flows.", "corgi.client.journals.", "corgi.client.results.")
_reported: OrderedDict[str, None] = OrderedDict()


def is_initialized() -> bool:
    """Return whether the program has called ``sentry_sdk.init``, of version 2 or later."""
    check = getattr(sys.modules.get("sentry_sdk"), "is_initialized", None)
    return check is not None and check()


async def in_own_scope(attempt: Awaitable[None], message: Message[Any]) -> None:
    """Run an attempt whose tags, user and breadcrumbs reach the reports of no other."""
    with sys.modules["sentry_sdk"].isolation_scope() as scope:
        scope.clear_breadcrumbs()
        scope.add_error_processor(_unless_awaited)
        _tag(scope, message)
        await attempt


def report(message: Message[Any], attempt: int, error: BaseException) -> None:
    """Report a failed attempt, unless an earlier one of this message has failed in the same way."""
    if not is_initialized():
        return
    failure = (message.topic, message.partition, message.offset, message.timestamp, type(error))
    event_id = uuid5(NAMESPACE_URL, repr(failure)).hex
    if event_id in _reported:
        return
    _reported[event_id] = None
    if len(_reported) > REMEMBERED_MAX:
        _reported.popitem(last=False)
    with sys.modules["sentry_sdk"].new_scope() as scope:
        _tag(scope, message)
        scope.set_tag("corgi.attempt", attempt)
        scope.add_event_processor(lambda event, _: _as_unhandled(event) | {"event_id": event_id})
        scope.capture_exception(error)


@contextmanager
def muted() -> Iterator[None]:
    """Keep Sentry's ``LoggingIntegration`` from making events of what the block logs."""
    if not is_initialized():
        yield
        return
    with sys.modules["sentry_sdk"].new_scope() as scope:
        scope.add_event_processor(lambda *_: None)
        yield


def _tag(scope: Any, message: Message[Any]) -> None:
    scope.set_tag("corgi.topic", message.topic)
    scope.set_tag("corgi.job_id", job_id_of(message) or f"{message.topic}/{message.partition}@{message.offset}")


def _as_unhandled(event: dict[str, Any]) -> dict[str, Any]:
    for mechanism in _mechanisms(event):
        mechanism["handled"] = False
    return event


def _unless_awaited(event: dict[str, Any], exc_info: tuple[Any, Any, Any]) -> dict[str, Any] | None:
    """Drop what ``AsyncioIntegration`` says about a task of ours. The job receives that error, and may catch it."""
    if not any(mechanism.get("type") == "asyncio" for mechanism in _mechanisms(event)):
        return event
    frames = exc_info[2]
    while frames is not None and str(frames.tb_frame.f_globals.get("__name__")).startswith("sentry_sdk."):
        frames = frames.tb_next
    return None if frames is not None and str(frames.tb_frame.f_globals.get("__name__")).startswith(_AWAITED) else event


def _mechanisms(event: dict[str, Any]) -> list[dict[str, Any]]:
    return [one["mechanism"] for one in event.get("exception", {}).get("values", ()) if one.get("mechanism")]
