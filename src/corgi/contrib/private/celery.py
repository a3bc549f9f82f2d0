"""The private attributes of Celery that the result backend and the worker use."""

import inspect
import traceback
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any, NamedTuple

import celery
from celery.app import utils
from celery.app.task import Task
from celery.backends.base import KeyValueStoreBackend
from celery.result import AsyncResult
from celery.utils import log
from celery.worker import state
from kombu import Producer
from kombu.pidbox import Mailbox

from corgi.contrib.private.checks import require, require_locals

TESTED = "5.5 to 5.7"
_require = partial(require, "Celery", tested=TESTED)
_require_locals = partial(require_locals, "Celery", tested=TESTED)

# The functions whose local variables are read from the call stack, by module and name.
RETRY = ("celery.app.task", "retry")
RETRY_WORKER_LOST = ("celery.worker.request", "_retry_worker_lost")
PUBLISH = ("kombu.messaging", "_publish")
BROADCAST = ("kombu.pidbox", "_broadcast")
TRACER = ("celery.app.trace", "trace_task")
MINGLE = ("celery.worker.consumer.mingle", "send_hello")


# The result backend


class Backend(KeyValueStoreBackend):  # type: ignore[misc]
    """A key-value backend that checks Celery when it is created, and learns the state of each result that it stores."""

    def __init__(self, app: Any, **options: Any) -> None:
        super().__init__(app, **options)
        _require(KeyValueStoreBackend, "_set_with_state", "_ensure_not_eager")
        _require(AsyncResult("sample", backend=self, app=app), "_cache", "_maybe_set_cache")
        _require(log, "_in_sighandler")
        _require_locals(Task.retry, RETRY, "self", "exc")

    def _put_result(self, key: bytes, value: str | bytes, state: str) -> None:
        raise NotImplementedError

    def _set_with_state(self, key: bytes, value: str | bytes, state: str) -> None:
        self._put_result(key, value, state)


class Retrying(NamedTuple):
    """An attempt that is publishing its retry."""

    task: Any
    request: Any
    error: BaseException | None
    traceback: str


def retrying() -> Retrying | None:
    """Return the attempt whose retry the caller publishes. Before that publish, only the call stack has its error."""
    frame = inspect.currentframe()
    while frame is not None:
        function = frame.f_globals.get("__name__"), frame.f_code.co_name
        if function == RETRY:
            task, error = frame.f_locals["self"], frame.f_locals["exc"]
            stack = ["Traceback (most recent call last):\n", *traceback.format_stack(frame, limit=2)]
            causes = traceback.format_exception(error) if isinstance(error, BaseException) else []
            return Retrying(task, task.request, error, "".join(causes or stack))
        if function == RETRY_WORKER_LOST:
            lost, error = frame.f_locals["self"], frame.f_locals["exc"]
            return Retrying(lost.task, lost._context, error, frame.f_locals["exc_info"].traceback)
        frame = frame.f_back
    return None


def message_being_published() -> Any:
    """Return the message for which Kombu makes the caller's declaration, or None. Only the call stack has it."""
    frame = _frame_of(PUBLISH)
    return None if frame is None else frame.f_locals.get("message")


def is_publishing() -> bool:
    """Return whether Kombu connects or declares for a publish, within one of its attempts."""
    return _frame_of(PUBLISH) is not None


def reply_timeout_s() -> float | None:
    """Return the timeout of the remote control command that the caller sends, if it awaits replies.

    A starting worker's greeting has none, because a worker waits for the cluster.
    """
    frame = _frame_of(BROADCAST)
    if frame is None or not frame.f_locals.get("reply") or _frame_of(MINGLE) is not None:
        return None
    return frame.f_locals.get("timeout") or None


def _frame_of(function: tuple[str, str]) -> FrameType | None:
    frame = inspect.currentframe()
    while frame is not None and (frame.f_globals.get("__name__"), frame.f_code.co_name) != function:
        frame = frame.f_back
    return frame


def is_called_by_tracer() -> bool:
    """Return whether Celery's tracer itself has called the caller, as opposed to a task's code."""
    frame = inspect.currentframe()
    for _ in range(2):
        frame = frame and frame.f_back
    return frame is not None and (frame.f_globals.get("__name__"), frame.f_code.co_name) == TRACER


def warn_if_eager(backend: Backend) -> None:
    """Give Celery's warning that `task_always_eager` stores no results."""
    backend._ensure_not_eager()


def has_cache(result: Any) -> bool:
    """Return whether this is the result of a single task. A group has no cache."""
    return hasattr(result, "_cache")


def cached_outcome(result: Any) -> Any:
    """Return a task's final state and value, or None if they have not been read."""
    return result._cache


def cache_outcome(result: Any, meta: Any) -> Any:
    """Cache a task's state and value if they are final, and return them."""
    return result._maybe_set_cache(meta)


def in_signal_handler() -> bool:
    return bool(log._in_sighandler)


# Reports


def mask_reported_urls(masked: Callable[[str, str], str]) -> None:
    """Have `celery report` and `inspect conf` pass Corgi's URLs to `masked`. Celery hides only their passwords."""
    original = getattr(utils, "sanitize_url", None)  # before 5.7, Celery omits the whole query

    def sanitize_url(url: Any, mask: str = "*" * 8) -> Any:
        assert original is not None
        return masked(url, mask) if isinstance(url, str) and url.startswith("corgi") else original(url, mask)

    if original is not None:
        utils.sanitize_url = sanitize_url


# The worker


def check_worker(consumer: Any) -> None:
    """Raise CorgiError "unsupported-version" if an attribute or a variable that a worker needs is missing."""
    from celery.worker.request import Request  # publishers do not need Celery's worker

    _require(consumer, "_maximum_prefetch_restored")
    _require(Producer, "_publish")
    _require_locals(Producer._publish, PUBLISH, "message")
    _require(Mailbox, "_broadcast")
    _require_locals(Mailbox._broadcast, BROADCAST, "reply", "timeout")
    _require(Task, "__trace__")
    _require(Request, "_on_ack", "_eta", "_context", "_announce_revoked", "_announce_cancelled")
    if celery.VERSION >= (5, 7):
        _require(Request, "_retry_worker_lost", "_success_was_stored")
        _require_locals(Request._retry_worker_lost, RETRY_WORKER_LOST, "self", "exc", "exc_info")


def wrap_tracer(task: Any, wrapper: Callable[..., Any]) -> None:
    """Have a task's runs call `wrapper` with the task, its tracer and the arguments. Celery may replace the tracer."""
    tracer = task.__trace__
    if tracer is not None and getattr(tracer, "func", None) is not wrapper:
        task.__trace__ = partial(wrapper, task, tracer)


def has_full_prefetch(consumer: Any) -> bool:
    """Return False while the prefetch limit is still reduced after a reconnection."""
    return bool(consumer._maximum_prefetch_restored)


def set_callbacks(request: Any, on_ack: Callable[..., object], on_reject: Callable[..., object]) -> None:
    request._on_ack = on_ack
    request.on_reject = on_reject


def clear_eta(request: Any) -> None:
    request._eta = None


def context_of(request: Any) -> Any:
    """Return a request in the form that result backends take."""
    return request._context


def lost_process_hooks(base: Any) -> tuple[Callable[..., Any], ...]:
    """Return methods for a subclass of `Request` that record Celery's decision about a task whose process has died.

    They set `corgi_retried` and `corgi_succeeded`. Celery 5.5 has neither method.
    """

    def _retry_worker_lost(request: Any, *arguments: Any) -> Any:
        request.corgi_retried = base._retry_worker_lost(request, *arguments)
        return request.corgi_retried

    def _success_was_stored(request: Any) -> Any:
        request.corgi_succeeded = base._success_was_stored(request)
        return request.corgi_succeeded

    return _retry_worker_lost, _success_was_stored


def termination_hooks(
    base: Any, ended: Callable[[Any, bool], None], revoked: Callable[[Any, bool], None]
) -> tuple[Callable[..., Any], ...]:
    """Return methods for a subclass of `Request` that call `ended` when Celery stops a task.

    Its second argument is True if the task gets no outcome, as in a cold shutdown. For a revoked task, they first
    call `revoked`, with True if it has expired.
    """

    def _announce_revoked(request: Any, reason: str, *arguments: Any, **options: Any) -> Any:
        revoked(request, reason == "expired")
        ended(request, False)
        return base._announce_revoked(request, reason, *arguments, **options)

    def _announce_cancelled(request: Any, *arguments: Any, **options: Any) -> Any:
        ended(request, True)
        return base._announce_cancelled(request, *arguments, **options)

    return _announce_revoked, _announce_cancelled


def is_in_warm_shutdown() -> bool:
    """Return whether the worker stops, and waits for its tasks. Each flag is None, False or an exit code."""
    stops, terminates = [flag is not None and flag is not False for flag in (state.should_stop, state.should_terminate)]
    return stops and not terminates
