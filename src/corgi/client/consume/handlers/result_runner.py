"""The runner of a topic's ``results_group``, which stores a handler's return value with the acknowledgement."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, override

from corgi.base.errors import CorgiError
from corgi.base.jobs import job_results
from corgi.base.jobs.job_headers import expiry_of
from corgi.base.records import Header
from corgi.client.arguments import as_bytes
from corgi.client.codecs import Codec
from corgi.client.consume.delivered import Delivered, Result
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.handlers.attempt import Attempt
from corgi.client.consume.handlers.progress import ProgressWriter
from corgi.client.consume.handlers.results import Results
from corgi.client.consume.handlers.runner import Decode, HandlerRunner, Handlers, RunOptions
from corgi.client.consume.result_records import result_record
from corgi.client.consume.retry_policy import Rejected, error_text
from corgi.client.consume.source import Source
from corgi.client.core.routing import TopicRoute
from corgi.client.job_ids import hiding_token
from corgi.client.transport.shell import Shell
from corgi.client.values.supplements import supplement_of, with_supplement

_NOT_STARTED = object()  # the return value of a request whose caller has stopped waiting


class ResultRunner(HandlerRunner):
    """``targets`` maps topics to their results topics. Without a ``codec``, a result is bytes, text or None."""

    must_undo: Callable[[Delivered[Any]], Awaitable[bool]] | None = None  # whether an expired request has an open saga

    def __init__(
        self,
        shell: Shell,
        options: RunOptions,
        failures: FailureHandler,
        decode: Decode | None,
        targets: Mapping[str, TopicRoute],
        codec: Codec[Any] | None = None,
    ) -> None:
        super().__init__(shell, options, failures, decode)
        self._exactly_once = True
        self._targets = targets
        self._codec = codec
        self._progress = ProgressWriter(shell, {topic: target.name for topic, target in targets.items()})

    @override
    def _start(self, source: Source, handler: Handlers, stop: asyncio.Event | None) -> None:
        super()._start(source, handler, stop)
        self._passes_results = self._plain_await = False

    @override
    def _add_worker(self) -> Attempt:
        attempt = super()._add_worker()
        attempt.progress = self._progress.report
        return attempt

    @override
    async def _shut_down(self) -> None:
        try:
            await super()._shut_down()
        finally:
            await self._progress.close()

    @override
    def _call(self, attempt: Attempt, copy: Any, results: Results | None) -> Awaitable[object]:
        """Skip a request that has expired while it was prefetched."""
        expires_ms = expiry_of(copy.headers) if copy.header(job_results.REQUEST) else None
        if expires_ms is not None and expires_ms <= self._shell.wall() * 1000:
            return self._call_overdue(attempt, copy, results)
        self._hide_token(copy)
        return super()._call(attempt, copy, results)

    async def _call_overdue(self, attempt: Attempt, copy: Any, results: Results | None) -> object:
        self._hide_token(copy)
        if self.must_undo is None or not await self.must_undo(copy):
            return _NOT_STARTED
        return await super()._call(attempt, copy, results)

    def _hide_token(self, copy: Delivered[Any]) -> None:
        copy.headers = hiding_token(copy.headers)

    @override
    async def _commit(self, attempt: Attempt, message: Delivered[Any], results: Results, returned: object) -> None:
        token = job_results.token_of(message.headers)
        if token is None or message.topic not in self._targets:
            if returned is None or self._codec is not None or not self._ends_for_results(returned, (message,)):
                self._source.ack(message)
            return
        try:
            result = self._result(message, token, returned)
        except CorgiError as error:  # another attempt would return the same
            self._refuse(message, Rejected(str(error)))
        except BaseException as error:  # noqa: BLE001 - a codec runs the application's code
            self._refuse(message, Rejected(f"cannot encode the result: {error_text(self._handler_error(error))}"))
        else:
            if self._source.holds(message):
                message.held.ack_with_result(message, result)

    def _result(self, message: Delivered[Any], token: bytes, returned: Any) -> Result:
        headers: list[Header] = []
        value = b""
        if returned is _NOT_STARTED:
            headers.append((job_results.KIND, job_results.NOT_STARTED))
        elif (encoded := self._encode(message, returned)) is None:
            headers.append((job_results.KIND, job_results.NO_VALUE))
        else:
            value, headers = bytes(encoded), [*with_supplement(encoded)]
        return result_record(self._shell, self._targets[message.topic], message.partition, token, value, headers)

    def _encode(self, message: Delivered[Any], returned: Any) -> bytes | None:
        if self._topic_handlers:
            return self._topic_handlers[message.topic].encode(returned)
        if returned is None:
            return None
        if self._codec is not None:
            encoded = self._codec.encode(returned)
            return encoded if supplement_of(encoded) else as_bytes(encoded, "encoded result") or b""
        if not isinstance(returned, bytes | bytearray | memoryview | str):
            text = f"the result is a {type(returned).__name__}, not bytes or text"
            raise CorgiError("codec", f"{text}; run the handler with mq.topic(name).returning(type)")
        return as_bytes(returned, "job's result") or b""
