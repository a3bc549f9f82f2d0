"""Submitting a debounced job. The leader decides whether it is a new one (``broker/delays/debouncing``)."""

from collections.abc import Mapping
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.jobs.origin_headers import TIMER_NAME_BYTES_MAX
from corgi.base.records import Header, encode_batch
from corgi.client.arguments import as_bytes, seconds, short_id
from corgi.client.core.routing import TopicRoute
from corgi.client.job_ids import JobAddress, new_token
from corgi.client.publish.publishing import Value
from corgi.client.trace_context import with_current_trace
from corgi.client.transport.dedup_ids import partition_of_id
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import write_call
from corgi.wire.debounce_messages import DEFAULT_NAME, SubmitDebounced, SubmitDebouncedReply
from corgi.wire.outcome_messages import JobQuery, scope_of

_EXCLUDED = ("delay", "deliver_at", "dedup_id", "dedup_for", "replace", "unique", "name")


@write_call
async def submit_debounced(
    shell: Shell, route: TopicRoute, value: Value, headers: list[Header], options: Mapping[str, Any]
) -> JobAddress:
    """Return the address of the job that now has this value. ``options`` are those of ``Corgi.submit``."""
    delay_ms, delay_ms_max = _delays(options)
    timer_id, timeout, key = options.get("timer_id"), options.get("timeout"), as_bytes(options.get("key"), "key")
    name = DEFAULT_NAME if timer_id is None else short_id(timer_id, "timer_id", TIMER_NAME_BYTES_MAX)
    batch = encode_batch([(key, as_bytes(value, "value"), with_current_trace(headers) or [], int(shell.wall() * 1000))])
    partition = partition_of_id(route, name, key, options.get("partition"))
    token = bytes.fromhex(new_token(shell).decode())
    request = SubmitDebounced(token, route.topic, partition, len(batch), name, delay_ms, delay_ms_max)
    request.check()
    try:
        reply = await ask_for(
            shell, request, SubmitDebouncedReply, group=int(route.groups[partition]), payload=(batch,),
            timeout_s=shell.options.publish_timeout_s if timeout is None else seconds(timeout, "timeout"),
        )  # fmt: skip
    except CorgiError as error:
        if error.code != "duplicate":
            raise
        raise CorgiError(error.code, error.message, hint="cancel that message, or pass another timer_id") from None
    scope = scope_of(shell.core.routing.history, route.topic)
    query = JobQuery(reply.token.hex().encode(), timer=reply.timer, due_ms=reply.due_ms, scope=scope)
    return JobAddress(route.name, partition, query)


def _delays(options: Mapping[str, Any]) -> tuple[int, int]:
    if options.get("debounce") is None:
        raise CorgiError("invalid-argument", "debounce_max needs debounce", hint='also pass debounce="10s"')
    if given := [name for name in _EXCLUDED if options.get(name) is not None and options[name] is not False]:
        hint = "the key and timer_id select the job, and debounce delays it"
        raise CorgiError("invalid-argument", f"debounce cannot be combined with {' or '.join(given)}", hint=hint)
    delay_ms = int(seconds(options["debounce"], "debounce") * 1000)
    if (longest := options.get("debounce_max")) is None:
        return delay_ms, -1
    if (delay_ms_max := int(seconds(longest, "debounce_max") * 1000)) < delay_ms:
        text = f"debounce_max is {longest!r}, which is less than debounce"
        raise CorgiError("invalid-argument", text, hint="it is the longest delay since a job's first submit")
    return delay_ms, delay_ms_max
