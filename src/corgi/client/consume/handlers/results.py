"""The results of an exactly-once handler, which are stored atomically with the acknowledgement."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from types import AsyncGeneratorType, GeneratorType
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.ids import FIRST_USER_TOPIC
from corgi.base.jobs.dead_letters import fits
from corgi.base.jobs.job_headers import check_job_headers
from corgi.base.limits import COMMAND_BYTES_MAX
from corgi.base.records import RecordFields, encode_batch
from corgi.client.arguments import Headers, as_bytes, header_list, topic_name
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.handlers.placement import Placement
from corgi.client.consume.result_batches import Result, pack, result_in, size_of
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Message
from corgi.client.publish.publishing import Key, Value
from corgi.client.trace_context import with_current_trace
from corgi.client.transport.requests import route_of
from corgi.client.transport.shell import Shell
from corgi.wire.transaction_bounds import PARTITIONS_MAX

Item = Message[bytes] | tuple[Any, ...]
LOOKUP_PAUSE_S = 0.5
_INVALID = ("invalid-argument", "invalid-record", "record-too-large")
_MISSING = ("unknown-partition", "unknown-topic")


class Results:
    """The `tx` argument of an exactly-once handler that takes two arguments."""

    def __init__(self) -> None:
        self.items: list[tuple[str, bytes | None, bytes | None, Headers | None, int | None]] = []
        self.ended = False

    def publish(
        self,
        topic: str,
        value: Value,
        *,
        key: Key = None,
        headers: Headers | None = None,
        partition: int | None = None,
    ) -> None:
        """Add a result.

        Args:
            topic: The result's topic.
            value: Its value.
            key: Its key.
            headers: Its headers.
            partition: Its partition. By default, that of the key. In a colocated topic without queues, a result with
                its input's key, or with none, goes to the partition of its input.

        Raises:
            CorgiError: `closed` after the handler has returned, or `invalid-argument`.
        """
        if self.ended:
            raise CorgiError("closed", "results must be published before the handler returns")
        traced = with_current_trace(None if headers is None else header_list(headers))  # the span that is active now
        self.items.append((topic_name(topic), as_bytes(key, "key"), as_bytes(value, "value"), traced, partition))

    def add(self, returned: object) -> None:
        """Add a handler's return value: None, a result, or an iterable of results. Raises "invalid-argument"."""
        if returned is None:
            return
        if isinstance(returned, (Message, tuple)):
            self._add_one(returned)
        elif isinstance(returned, Iterable) and not isinstance(returned, (str, bytes)):
            for one in returned:
                self._add_one(one)
        else:
            raise _not_a_result(returned)

    def _add_one(self, item: object) -> None:
        if isinstance(item, Message):
            partition = None if item.partition < 0 else item.partition
            self.publish(item.topic, item.value, key=item.key, headers=item.headers or None, partition=partition)
        elif isinstance(item, tuple) and len(item) in (2, 3) and isinstance(item[0], str):
            self.publish(item[0], item[1], key=item[2] if len(item) == 3 else None)
        else:
            raise _not_a_result(item)


def has_results(returned: object, handled: Sequence[Message[Any]]) -> bool:
    """Return whether a handler's return value has the form of results. The ``handled`` messages themselves are none."""
    if isinstance(returned, GeneratorType | AsyncGeneratorType | map):  # its code has not even run
        return True
    if isinstance(returned, Message):
        return all((one.topic, one.offset) != (returned.topic, returned.offset) for one in handled)
    if not isinstance(returned, list | tuple):
        return False
    is_pair = isinstance(returned, tuple) and len(returned) in (2, 3) and isinstance(returned[0], str)
    if is_pair and isinstance(returned[1], bytes | str | None):
        return True
    return any(has_results(one, handled) for one in returned[:1])


def _not_a_result(item: object) -> CorgiError:
    return CorgiError(
        "invalid-argument",
        f"an exactly-once handler must return None or results, not {type(item).__name__}",
        hint='a result is corgi.Message(topic=..., value=...) or ("topic", value) or ("topic", value, key)',
    )


async def placed(shell: Shell, placement: Placement, results: Results, cause: Delivered[Any]) -> tuple[Result, ...]:
    """Choose the results' partitions. Raises CorgiError for a result that its topic would refuse."""
    results.ended = True
    now = int(shell.wall() * 1000)
    source = shell.core.routing.topics[cause.topic]
    found = []
    for topic, key, value, headers, partition in results.items:
        route = shell.core.routing.topics.get(topic) or await _look_up(shell, topic)
        number = placement.partition(source, cause.partition, route, key, cause.key) if partition is None else partition
        if not 0 <= number < route.partitions:
            raise CorgiError(
                "unknown-partition", f"{topic} has {route.partitions} partitions, so {number} does not exist"
            )
        if route.needs_key and key is None:
            raise route.keyless()
        fields = (key, value, with_current_trace([] if headers is None else header_list(headers)) or [], now)
        _check_record(route, number, fields)
        found.append(result_in(route, number, fields))
    if len(found) > 1:
        _check_totals(found)
    return tuple(found)


def is_invalid_result(error: Exception, *, retry_missing_outputs: bool) -> bool:
    """Return whether an error of ``placed`` is the handler's fault, unlike a missing permission or a closed client."""
    if not isinstance(error, CorgiError):
        return True
    return error.code in _INVALID or (retry_missing_outputs and error.code in _MISSING)


async def _look_up(shell: Shell, topic: str) -> TopicRoute:
    """Wait through an outage, which must not use the message's attempts."""
    while True:
        try:
            return await route_of(shell, topic)
        except CorgiError as error:
            if not error.retryable:
                raise
        await asyncio.sleep(LOOKUP_PAUSE_S)


def _check_totals(results: list[Result]) -> None:
    if len({(result.topic, result.partition) for result in results}) > PARTITIONS_MAX:
        raise CorgiError("invalid-argument", f"the results of a message may go to at most {PARTITIONS_MAX} partitions")
    sizes: Counter[int] = Counter()
    if sum([size_of(result.fields) for result in results]) > COMMAND_BYTES_MAX:  # an upper bound
        for part in pack(results):
            sizes[part.group] += len(part.batch)
    if max(sizes.values(), default=0) > COMMAND_BYTES_MAX:
        raise CorgiError("record-too-large", f"the results of a message exceed {COMMAND_BYTES_MAX} bytes")


def _check_record(route: TopicRoute, partition: int, fields: RecordFields) -> None:
    """Check a result before the commit, whose refusal would not say which message has caused it."""
    key, _, headers, _ = fields
    if route.topic < FIRST_USER_TOPIC:
        raise CorgiError("invalid-argument", f"a result cannot go to the system topic {route.name!r}")
    if route.queues:
        check_job_headers(headers, route.priorities)
        if key is not None and route.keyed[key] != partition:
            raise CorgiError("invalid-record", f"the queue of the key {key[:40]!r} is not in partition {partition}")
    if not fits(fields, route.batch_bytes_max) and len(encode_batch([fields])) > route.batch_bytes_max:
        text = f"a result exceeds the limit of {route.batch_bytes_max} bytes of the topic {route.name!r}"
        raise CorgiError("record-too-large", text)
