"""The ``ResultStore`` of a topic's ``results_group``, which stores a handler's return value as its job's result."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.jobs import job_results
from corgi.base.jobs.job_headers import expiry_of
from corgi.base.records import Header
from corgi.client.arguments import as_bytes
from corgi.client.codecs import Codec
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.handlers.attempt import Attempt
from corgi.client.consume.handlers.calls import HandlerCalls
from corgi.client.consume.handlers.outcomes import Outcomes
from corgi.client.consume.handlers.progress import ProgressWriter
from corgi.client.consume.leases.queue_partition import WorkerMessage
from corgi.client.consume.result_batches import Result
from corgi.client.consume.result_records import result_record
from corgi.client.consume.retry_policy import Rejected, error_text
from corgi.client.core.routing import TopicRoute
from corgi.client.job_ids import hiding_token
from corgi.client.values.supplements import supplement_of, with_supplement

_NOT_STARTED = sentinel("_NOT_STARTED")  # the return value of a request whose caller has stopped waiting


class JobResults:
    """``targets`` maps topics to their results topics. Without a ``codec``, a result is bytes, text or None.

    ``must_undo`` returns whether an expired request has an open saga, and therefore runs.
    """

    def __init__(
        self,
        outcomes: Outcomes,
        calls: HandlerCalls,
        targets: Mapping[str, TopicRoute],
        codec: Codec[Any] | None = None,
        must_undo: Callable[[Delivered[Any]], Awaitable[bool]] | None = None,
    ) -> None:
        self._progress = ProgressWriter(outcomes.shell, {topic: target.name for topic, target in targets.items()})
        outcomes.report_progress = self._progress.report
        self._shell = outcomes.shell
        self._outcomes = outcomes
        self._calls = calls
        self._targets = targets
        self._codec = codec
        self._must_undo = must_undo

    def call(self, attempt: Attempt, copy: Delivered[Any]) -> Awaitable[object]:
        """Call the handler, except for a request that has expired while it was prefetched."""
        expires_ms = expiry_of(copy.headers) if copy.header(job_results.REQUEST) else None
        copy.headers = hiding_token(copy.headers)
        if expires_ms is not None and expires_ms <= self._shell.wall() * 1000:
            return self._call_overdue(attempt, copy)
        return self._calls.call(attempt, copy)

    def store(self, message: WorkerMessage, returned: object) -> None:
        outcomes = self._outcomes
        token = job_results.token_of(message.headers)
        if token is None or message.topic not in self._targets:
            if returned is None or self._codec is not None or not outcomes.ends_for_results(returned, (message,)):
                outcomes.source.ack(message)
            return
        try:
            result = self.result(message, token, returned)
        except CorgiError as error:  # another attempt would return the same
            outcomes.refuse(message, Rejected(str(error)))
        except BaseException as error:  # noqa: BLE001 - a codec runs the application's code
            outcomes.refuse(message, Rejected(f"cannot encode the result: {error_text(outcomes.handler_error(error))}"))
        else:
            if outcomes.source.holds(message):
                message.held.ack_with_result(message, result)

    async def close(self) -> None:
        await self._progress.close()

    def result(self, message: Delivered[Any], token: bytes, returned: Any) -> Result:
        """Return the record that stores a job's return value."""
        headers: list[Header] = []
        value = b""
        if returned is _NOT_STARTED:
            headers.append((job_results.KIND, job_results.NOT_STARTED))
        elif (encoded := self._encode(message, returned)) is None:
            headers.append((job_results.KIND, job_results.NO_VALUE))
        else:
            value, headers = bytes(encoded), [*with_supplement(encoded)]
        return result_record(self._shell, self._targets[message.topic], message.partition, token, value, headers)

    async def _call_overdue(self, attempt: Attempt, copy: Delivered[Any]) -> object:
        if self._must_undo is None or not await self._must_undo(copy):
            return _NOT_STARTED
        return await self._calls.call(attempt, copy)

    def _encode(self, message: Delivered[Any], returned: Any) -> bytes | None:
        if not callable(handlers := self._calls.handler):
            return handlers[message.topic].encode(returned)
        if returned is None:
            return None
        if self._codec is not None:
            encoded = self._codec.encode(returned)
            return encoded if supplement_of(encoded) else as_bytes(encoded, "encoded result") or b""
        if not isinstance(returned, bytes | bytearray | memoryview | str):
            text = f"the result is a {type(returned).__name__}, not bytes or text"
            raise CorgiError("codec", f"{text}; run the handler with mq.topic(name).returning(type)")
        return as_bytes(returned, "job's result") or b""
