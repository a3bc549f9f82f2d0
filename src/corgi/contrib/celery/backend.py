"""The Celery result backend. Clients wait for results without polling, and chords need no `chord_unlock` task."""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator
from contextlib import closing, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, ClassVar, override

from celery import maybe_signature, signals, states
from celery.app.task import Context
from celery.exceptions import BackendError, ChordError, SoftTimeLimitExceeded
from celery.result import GroupResult, allow_join_result, result_from_tuple
from celery.utils.time import get_exponential_backoff_interval

from corgi import Corgi, CorgiError, Received
from corgi._internal import limits
from corgi.contrib import jobs
from corgi.contrib.celery import deferred
from corgi.contrib.celery.chords import Chords, Header
from corgi.contrib.celery.dependents import fail_chord_body
from corgi.contrib.celery.errors import ResultNotRead, ResultNotStored, is_transient, timed_out
from corgi.contrib.celery.outages import patience_s, reachable, request_limit
from corgi.contrib.celery.settings import Cluster, has_token, masked
from corgi.contrib.celery.watch import Watch
from corgi.contrib.jobs.oversized import is_too_large, short_error, short_text
from corgi.contrib.jobs.pending_results import PendingResults
from corgi.contrib.jobs.result_batches import VALUE_BYTES_MAX, Result
from corgi.contrib.private import celery as private

logger = logging.getLogger("corgi.celery")
Failure = type[ResultNotRead | ResultNotStored]
READS_AT_ONCE = 500
INTERVAL_S = 0.5  # between calls of `on_interval`
PARENTS_SHARE = 0.1  # of the time of a wait, for reading the states of a large chord header
UNAVAILABLE_S = 2.0  # how long a call outside a task waits for a node
FORGET_S = 10.0  # how long a deletion outside a worker waits for an answer, as a read does

_key_being_stored: ContextVar[bytes | None] = ContextVar("corgi_key_being_stored", default=None)
_deferring: ContextVar[deferred.Run | None] = ContextVar("corgi_deferring", default=None)
_read_deadline: ContextVar[float] = ContextVar("corgi_read_deadline", default=math.inf)  # of the enclosing wait


class CorgiBackend(private.Backend):
    """Stores results in the compacted topic `PREFIX-results`.

    Attributes:
        in_worker: Whether this process belongs to a worker, which waits through an outage to store an outcome.
    """

    in_worker: ClassVar[bool] = False
    supports_autoexpire = True
    supports_native_join = True
    supports_result_compression = True
    supports_failure_expires = True

    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        super().__init__(app, url=url, **options)
        conf = app.conf
        if has_token(url or "") and not str(app.connection_for_write().transport_cls).startswith("corgi"):
            text = "with another broker, `celery report` would print the token in the result backend's URL"
            raise CorgiError("invalid-argument", text, hint='move it to result_backend_transport_options["token"]')
        self._cluster = Cluster(
            (url or "corgi://").split(";"),
            conf.get("result_backend_transport_options") or {},
            connect_timeout_s=conf.broker_connection_timeout,
        )
        self._read_ahead: dict[bytes, bytes | None] = {}
        self._last_key = b""  # of the task whose state was stored last
        self._accepted_bytes = 0  # the largest result that the cluster has accepted; no larger one is deferred
        failures = conf.get("result_failure_expires")
        self._failure_expires = None if failures is None else self.prepare_expires(failures)
        self._chords_expire = getattr(self, "chord_expires", self.expires)
        signals.before_task_publish.connect(_store_retry, weak=False)

    @override
    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        url: str = self.url or "corgi://"
        return url if include_password else masked(url)

    def exception_safe_to_retry(self, exc: BaseException) -> bool:
        return is_transient(exc)

    def mark_as_done(self, task_id: str, result: Any, request: Any = None, *arguments: Any, **options: Any) -> Any:
        """Store a success, or leave that to the worker; see `deferred`."""
        run = deferred.deferrable_run(task_id, request) if private.is_called_by_tracer() else None
        with _deferring.set(run):
            return super().mark_as_done(task_id, result, request, *arguments, **options)

    def may_defer_to(self, client: jobs.ProcessClient) -> bool:
        """Return whether a worker's client can store this backend's results as the backend would."""
        return type(self) is CorgiBackend and self.max_retries == math.inf and self._cluster.client is client

    def result_of(self, task: Received[bytes], key: bytes, value: bytes) -> Result:
        """Return a deferred success in the form that `PendingResults` takes."""
        return Result(task, self._results(ResultNotStored), key, value, is_final=self._is_success)

    def _is_success(self, stored: bytes) -> bool:
        return bool(self.decode_result(stored)["status"] == states.SUCCESS)

    def store_result(
        self, task_id: str, result: Any, state: str, traceback: Any = None, request: Any = None, **options: Any
    ) -> Any:
        """Store a state. One that is too large loses the task's arguments, and an error also most of its text."""
        try:
            return self._store_state(task_id, result, state, traceback, request, **options)
        except BackendError as error:
            if not is_too_large(error):
                raise
        has_error = state in states.EXCEPTION_STATES
        if request is not None:
            request = _without_arguments(request, keeps_children=not has_error)
        if has_error:
            result = short_error(result) if isinstance(result, BaseException) else short_text(str(result))
            traceback = traceback and short_text(traceback)
        return self._store_state(task_id, result, state, traceback, request, **options)

    def _store_state(self, task_id: str, result: Any, state: str, traceback: Any, request: Any, **options: Any) -> Any:
        """Store a state, unless the task has succeeded. `_put_result` checks that, so Celery's own read is skipped."""
        store = partial(super().store_result, task_id, result, state, traceback, request, **options)
        token = _key_being_stored.set(self.get_key_for_task(task_id))
        try:
            return self._persist(store, retried=True, finished=state in states.READY_STATES or state == states.RETRY)
        finally:
            _key_being_stored.reset(token)

    def mark_as_retry(
        self, task_id: str, exc: Any, traceback: Any = None, request: Any = None, *arguments: Any, **options: Any
    ) -> Any:
        """Store the state RETRY, unless `_store_retry` has, or another delivery has finished the task."""
        if getattr(request, "corgi_retry_stored", False):
            return exc
        if self._stored_state(task_id) in states.READY_STATES:
            return exc
        return super().mark_as_retry(task_id, exc, traceback, request, *arguments, **options)

    def _stored_state(self, task_id: str) -> str:
        return str(self._persist(lambda: self.get_task_meta(task_id, cache=False), finished=True)["status"])

    # Keys and values

    def get(self, key: bytes) -> bytes | None:
        if key == _key_being_stored.get():
            return None
        with suppress(KeyError):
            return self._read_ahead.pop(key)
        results = self._results(ResultNotRead)
        return self._read(lambda mq: results.get(mq, key))

    def mget(self, keys: list[bytes]) -> list[bytes | None]:
        results = self._results(ResultNotRead)
        values: list[bytes | None] = []

        async def read(mq: Corgi) -> list[bytes | None]:
            for at in range(0, len(keys), READS_AT_ONCE):
                values.extend(await asyncio.gather(*[results.get(mq, key) for key in keys[at : at + READS_AT_ONCE]]))
            return values

        return self._read(read, progress=values.__len__)

    def set(self, key: bytes, value: str | bytes, expires_s: float | None = None) -> None:
        results = self._results(ResultNotStored)
        self._write(lambda mq: results.put(mq, key, _bytes(value), expires_s=expires_s))

    @override
    def _put_result(self, key: bytes, value: str | bytes, state: str) -> None:
        """Read and write in one visit to the client's thread, unless the task already has a state."""
        if key != _key_being_stored.get():  # a group
            self.set(key, value)
            return
        value = _bytes(value)
        results = self._results(ResultNotStored)
        expires_s = self._failure_expires if state == states.FAILURE else None
        is_first_state = key != self._last_key
        self._last_key = key
        if (run := _deferring.get()) is not None and is_first_state and len(value) <= self._accepted_bytes:
            run.unstored = key, value
            return
        add = (
            results.add_new if state == states.SUCCESS and is_first_state else partial(results.add, expires_s=expires_s)
        )
        stored = self._write(lambda mq: add(mq, key, value))
        if stored is None:
            self._accepted_bytes = min(max(self._accepted_bytes, len(value)), VALUE_BYTES_MAX)
        elif not self._is_success(stored):
            self.set(key, value, expires_s)

    def delete(self, key: bytes) -> None:
        results = self._results(ResultNotStored)
        timeout_s = None if self._serves_worker() else min(self._cluster.publish_timeout_s, FORGET_S)
        limit = limits.PUBLISHES if timeout_s is None else limits.each_request(timeout_s)
        self._call(lambda mq: results.delete(mq, key, timeout_s=timeout_s), ResultNotStored, limit)

    # Waiting

    def wait_for_pending(
        self,
        result: Any,
        timeout: float | None = None,
        interval: float | None = INTERVAL_S,
        no_ack: bool = True,
        on_message: Callable[[Any], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        callback: Any = None,
        propagate: bool = True,
    ) -> Any:
        next_check = 0.0
        deadline = math.inf if timeout is None else time.monotonic() + timeout

        def check_parents() -> None:
            """Call Celery's callback, which raises the error of a failed parent. It reads the parents one by one."""
            nonlocal next_check
            if on_interval is None or (started := time.monotonic()) < next_check:
                return
            keys = [self.get_key_for_task(task_id) for task_id in _unfinished(result.parent)] if propagate else []
            token = _read_deadline.set(deadline)
            try:
                self._read_ahead = dict(zip(keys, self.mget(keys), strict=True)) if len(keys) > 1 else {}
                next_check = started + (time.monotonic() - started) / PARENTS_SHARE
                on_interval()
            except ResultNotRead as error:
                if not is_transient(error):
                    raise
            finally:
                self._read_ahead = {}
                _read_deadline.reset(token)

        meta = self.wait_for(result.id, timeout, interval, no_ack, check_parents, on_message)
        private.cache_outcome(result, meta)
        if meta["status"] in states.PROPAGATE_STATES:
            next_check = 0.0
            check_parents()  # a header task's own exception takes precedence over the body's ChordError
        return result.maybe_throw(propagate=propagate, callback=callback)

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float | None = INTERVAL_S,
        no_ack: bool = True,
        on_interval: Callable[[], object] | None = None,
        on_message: Callable[[Any], object] | None = None,
    ) -> Any:
        private.warn_if_eager(self)
        with closing(self.get_many([task_id], timeout, interval, no_ack, on_message, on_interval)) as ready:
            return next(ready)[1]

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = INTERVAL_S,
        no_ack: bool = True,
        on_message: Callable[[Any], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        max_iterations: int | None = None,
        READY_STATES: Any = states.READY_STATES,  # noqa: N803 - Celery's name
    ) -> Generator[tuple[str, Any]]:
        """Yield the id and the result of each task as it finishes. `on_message` also sees the states before that."""
        waiting = {self.get_key_for_task(task_id): task_id for task_id in task_ids}
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        interval_s = interval or INTERVAL_S
        client, results = self._client(ResultNotRead), self._results(ResultNotRead)
        with closing(Watch(client, results, list(waiting), deadline)) as watch:
            first_wait_s = 0 if max_iterations else min(interval_s, deadline - time.monotonic())
            changes = watch.current(history=on_message is not None, wait_s=first_wait_s)
            while True:
                newest = dict(changes)
                for key, value in changes:
                    if key in waiting:
                        meta = self.decode_result(value)
                        if on_message is not None:
                            on_message(meta)
                        if meta["status"] in READY_STATES and value is newest[key]:
                            watch.drop(key)
                            yield waiting.pop(key), meta
                if not waiting or max_iterations:
                    return
                if on_interval is not None:
                    on_interval()
                left = deadline - time.monotonic()
                if left <= 0:
                    raise timed_out()
                changes = watch.next(min(left, interval_s))

    def iter_native(self, result: Any, **options: Any) -> Iterator[tuple[str, Any]]:
        """Yield the results of a group's members, and cache them in the members."""
        private.warn_if_eager(self)
        members = {}
        for member in result.results:
            if not private.has_cache(member):
                yield member.id, member.results  # a nested group
            elif (cached := private.cached_outcome(member)) is not None:
                yield member.id, cached
            else:
                members[member.id] = member
        if not members:
            return
        parent = [result.parent.id] if private.has_cache(result.parent) else []
        for task_id, meta in self.get_many([*members, *parent], **options):
            if task_id in members:
                yield task_id, private.cache_outcome(members.pop(task_id), meta)
            elif meta["status"] in states.PROPAGATE_STATES:  # the task before the group has failed, so it never starts
                yield from [(never_started, meta) for never_started in members]
                return
            if not members:
                return

    # Chords

    def apply_chord(self, header_result_args: Any, body: Any, **_: Any) -> None:
        """Save a header with nested groups, because the body's argument must have the same structure."""
        members = header_result_args[1]
        lazy = type(members) is not list and type(members) is not tuple  # reading it would run a generator early
        if not lazy and any(isinstance(member, GroupResult) for member in members):
            header, chords = self.app.GroupResult(*header_result_args), self._chords
            structure = _bytes(self.encode(header.as_tuple()))
            self._persist(lambda: header.save(backend=self))
            self._store_chord(lambda mq: chords.set_structure(mq, header.id, structure))

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        chords = self._chords
        self._store_chord(lambda mq: chords.set_size(mq, group_id, chord_size))

    def add_to_chord(self, group_id: str, result: Any) -> None:
        chords = self._chords
        self._store_chord(lambda mq: chords.add(mq, group_id, result.id))

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        chord, task_id, chords = request.group, request.id, self._chords
        if not chord or not task_id:
            return
        part = _bytes(self.encode([task_id, request.group_index, state, self.encode_result(result, state)]))
        header = self._store_chord(lambda mq: chords.finish_part(mq, chord, task_id, part), finished=True)
        if header is None:
            return
        body = maybe_signature(request.chord, app=self.app)
        try:
            body.delay(self._persist(lambda: self._header_results(chord, header), finished=True))
        except Exception as error:
            logger.exception("Chord %r raised: %r", chord, error)
            if not isinstance(error, ChordError):
                error = _chord_error(f"Callback error: {error!r}", error)
            self.chord_error_from_stack(body, error)
            fail_chord_body(self, body, error)
        self._store_chord(lambda mq: chords.end(mq, chord, header), finished=True)

    def _header_results(self, chord: str, header: Header) -> list[Any]:
        """Return the argument of a chord's body. Raises ChordError if a header task has failed or has no result."""
        by_task = {task_id: rest for task_id, *rest in map(self.decode, header.results)}
        ordered = sorted(by_task.items(), key=lambda part: math.inf if part[1][0] is None else part[1][0])
        for task_id, (_, state, value) in ordered:
            if state in states.PROPAGATE_STATES:
                error = self.exception_to_python(value)
                raise _chord_error(f"Dependency {task_id} raised {error!r}", error)
        if len(ordered) < header.size:
            raise ChordError(f"only {len(ordered)} of {header.size} results are in the topic {self._cluster.chords}")
        values = {task_id: value for task_id, (_, _, value) in ordered}
        if header.structure is None:
            nested = self.restore_group(chord, cache=False)  # release 0.3.0 stored the structure only there
        else:
            nested = result_from_tuple(self.decode(header.structure), self.app)
        return list(values.values()) if nested is None else self._arranged(nested, values)

    def _arranged(self, result: Any, values: dict[str, Any]) -> Any:
        """Return the values of a header's tasks in the structure of its groups."""
        if isinstance(result, GroupResult):
            return [self._arranged(member, values) for member in result.results]
        if result.id in values:
            return values[result.id]
        with allow_join_result():
            return result.get(timeout=self.app.conf.result_chord_join_timeout)

    # Internals

    def _client(self, failure: Failure) -> jobs.ProcessClient:
        try:
            return self._cluster.client
        except CorgiError as error:
            raise failure.of(error) from None

    def _results(self, failure: Failure) -> jobs.ResultStore:
        return _shared(self._client(failure), _worker_store, self._cluster.results, self.expires)

    @property
    def _chords(self) -> Chords:
        client = self._client(ResultNotStored)
        return _shared(client, Chords, client, self._cluster.chords, self._chords_expire)

    def _read[T](self, function: Callable[[Corgi], Awaitable[T]], progress: Callable[[], object] = lambda: None) -> T:
        if (deadline := _read_deadline.get()) < math.inf:
            return self._call(function, ResultNotRead, limits.answered_within(deadline - time.monotonic(), progress))
        return self._call(function, ResultNotRead, limits.REQUESTS)

    def _write[T](self, function: Callable[[Corgi], Awaitable[T]]) -> T:
        return self._call(function, ResultNotStored, limits.PUBLISHES)

    def _store_chord[T](self, function: Callable[[Corgi], Awaitable[T]], *, finished: bool = False) -> T:
        return self._persist(lambda: self._write(function), finished=finished)

    def _call[T](self, function: Callable[[Corgi], Awaitable[T]], failure: Failure, limit: limits.Limit) -> T:
        client = self._client(failure)
        client.connection.serves_tasks |= self._serves_worker()
        wait_s = max(patience_s(self._cluster.publish_timeout_s), UNAVAILABLE_S)

        pending = PendingResults.of(client)
        earlier = pending.unstored()

        async def call() -> T:
            mq = await reachable(client, wait_s)
            await pending.until_stored(earlier, wait_s)
            return await function(mq)

        if limit.progress is None:  # otherwise the deadline of a wait applies
            limit = request_limit(wait_s, limit)
        try:
            return client.wait_for(call, limit=limit)
        except CorgiError as error:
            raise failure.of(error) from None

    def _persist[T](self, function: Callable[[], T], *, retried: bool = False, finished: bool = False) -> T:
        """Repeat a call that an outage interrupts, in a worker or with `result_backend_always_retry`.

        Args:
            function: The call, which must be safe to repeat.
            retried: Whether Celery applies `result_backend_always_retry` to it.
            finished: Whether the task's function has ended. Celery's timer still runs, so its soft limit is ignored.
        """
        ignored = [SoftTimeLimitExceeded] if finished else []
        retries = 0
        while True:
            try:
                with suppress(*ignored):
                    return function()
            except BackendError as error:
                repeats = not retried if self.always_retry else self._serves_worker()
                # A cold shutdown stores the state of the tasks that it cancels, in its signal handler.
                if not (repeats and is_transient(error)) or retries >= self.max_retries or private.in_signal_handler():
                    raise
                if not retries:
                    logger.warning("waiting for the result backend: %s", error)
            retries += 1
            first_ms, limit_ms = self.base_sleep_between_retries_ms, self.max_sleep_between_retries_ms
            with suppress(*ignored):
                time.sleep(get_exponential_backoff_interval(first_ms, retries, limit_ms, full_jitter=True) / 1000)

    def _serves_worker(self) -> bool:
        """Return whether a worker is calling. It may have loaded this backend only for its first task."""
        task = self.app.current_worker_task
        return self.in_worker or (task is not None and not task.request.is_eager)


def _shared[T](client: jobs.ProcessClient, kind: Callable[..., T], *arguments: object) -> T:
    """Return an object for the whole process. Celery creates a backend for each thread and greenlet."""
    shared, key = client.shared, (kind, *arguments)
    found: T = shared.get(key) or shared.setdefault(key, kind(*arguments))
    return found


def _worker_store(topic: str, expires_s: float | None) -> jobs.ResultStore:
    return jobs.ResultStore(topic, expires_s, follows=True)


def _without_arguments(request: Any, *, keeps_children: bool) -> Any:
    """Return the parts of a request that are stored with a state, except for those of unbounded size."""
    names = ("task", "group", "parent_id", "hostname", "retries", "delivery_info")
    short = Context({name: getattr(request, name, None) for name in names})
    if keeps_children:
        short.children.extend(getattr(request, "children", ()))
    return short


def _store_retry(headers: Any, body: Any, **_: Any) -> None:
    """Store the state RETRY before the retry is published, so that states are stored in the order of their attempts.

    Celery stores it afterwards:

    1. A task publishes its retry.
    2. Another process runs the retry, and stores its outcome.
    3. The first process stores RETRY, so callers would wait for ever.
    """
    fields = body if isinstance(body, dict) else headers  # task protocol 1 has no headers
    attempt = private.retrying() if fields.get("retries") else None
    if attempt is None or not isinstance(attempt.task.backend, CorgiBackend):
        return
    task, request = attempt.task, attempt.request
    is_ignored = vars(request).get("ignore_result")  # without the default of its class
    if is_ignored is None:
        is_ignored = task.ignore_result
    if not is_ignored or task.store_errors_even_if_ignored:
        request.corgi_retry_stored = True  # also after an error, since a later write could be too late
        if task.backend._stored_state(request.id) != states.REVOKED:  # otherwise the retry is dropped
            task.backend.store_result(request.id, attempt.error, states.RETRY, attempt.traceback, request=request)


def _unfinished(result: Any) -> Iterator[str]:
    """Yield the ids of the tasks in a result and its parents whose outcome has not been read."""
    while result is not None:
        for member in getattr(result, "results", [result]):
            if private.has_cache(member) and private.cached_outcome(member) is None:
                yield member.id
        result = result.parent


def _bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else value


def _chord_error(text: str, cause: object) -> Any:
    error = ChordError(text)
    error.__cause__ = cause if isinstance(cause, Exception) else None
    return error
