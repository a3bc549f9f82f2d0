"""The entry points of ``mq.run``, ``run_batches`` and ``run_in``. They validate the options."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Any

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration, StartAt, between, one_of, seconds
from corgi.client.consume.defaults import ORDER, SEMANTICS
from corgi.client.consume.options import (
    DEFAULT_START,
    BatchOptions,
    ConsumeOptions,
    Order,
    Retry,
    Semantics,
    consume_options,
    topic_names,
)
from corgi.client.consume.retry_policy import ATTEMPTS, BACKOFF, BACKOFF_MAX, RetryPolicy
lazy from corgi.client.codecs import Codec
lazy from corgi.client.consume.delivered import Decode
lazy from corgi.client.consume.failures import FailureHandler
lazy from corgi.client.consume.handler_run import HandlerRun, required_routes
lazy from corgi.client.consume.handlers.batch_filler import BatchLimits
lazy from corgi.client.consume.handlers.calls import HandlerCalls
lazy from corgi.client.consume.handlers.database_source import DatabaseSource
lazy from corgi.client.consume.handlers.jobs import JobFinisher
lazy from corgi.client.consume.handlers.outcomes import Outcomes, RunOptions
lazy from corgi.client.consume.handlers.runner import Runner, RunStatistics
lazy from corgi.client.consume.handlers.slots import Slots
lazy from corgi.client.consume.handlers.supervision import SupervisedRun
lazy from corgi.client.consume.idle_runs import IdleRun, IdleRuns
lazy from corgi.client.consume.patterns import is_pattern
lazy from corgi.client.consume.store import LocalStatistics, Store
lazy from corgi.client.transport.shell import Shell

CONCURRENCY_MAX = 10_000
BATCH_MAX = 10_000  # messages in one call of a batch handler, or one database transaction
BATCH_WAIT_S_MAX = 60.0


async def run_handler(
    shell: Shell,
    handler: Callable[..., Any],
    topics: str | Iterable[str],
    *,
    group: str,
    decode: Decode | None = None,
    concurrency: int,
    threads: bool = False,
    batches: BatchLimits | None = None,
    order: Order = ORDER,
    semantics: Semantics = SEMANTICS,
    start: StartAt = DEFAULT_START,
    attempts: int = ATTEMPTS,
    backoff: Duration = BACKOFF,
    backoff_max: Duration = BACKOFF_MAX,
    retry: Retry | None = None,
    handler_timeout: Duration | None = None,
    stop: asyncio.Event | None,
    wait_for_topic: bool = False,
    retry_missing_outputs: bool = False,
    results: bool | Codec[Any] | None = None,
    idle_runs: IdleRuns | None = None,
    **member_options: Any,
) -> RunStatistics:
    """Implement ``Corgi.run`` and ``run_batches``. ``member_options`` are passed to ``consume_options``.

    With ``idle_runs``, the run ends once it is idle.
    """
    _check_handler(handler, decode, threads)
    _check_stop(stop)
    _check_results(results, semantics)
    retry_mode = _retry_mode(retry, order, semantics)
    if order == "partition" and member_options.get("sharing") == "key":
        raise CorgiError("invalid-argument", 'order="partition" cannot be combined with sharing="key"')
    names = topic_names(topics, patterns=True)
    has_patterns = any(map(is_pattern, names))
    if has_patterns:
        _check_pattern_options(start, results)
    if (wait_for_topic or has_patterns or idle_runs) and start is DEFAULT_START:
        start = "earliest"
    options = consume_options(
        shell, names, group, start=start, semantics=semantics, retry=retry_mode, patterns=True,
        out_of_order=order != "partition", **member_options,
    )  # fmt: skip
    concurrency = between(concurrency, "concurrency", 1, CONCURRENCY_MAX)
    run_options = _run_options(options, concurrency, handler_timeout, threads=threads)
    supervised = SupervisedRun(shell.loop, options.member.group, names, stop)
    run_options = replace(run_options, retry_missing_outputs=retry_missing_outputs, supervised=supervised)
    is_test = shell.is_embedded
    has_default_policy = attempts is ATTEMPTS and backoff is BACKOFF and backoff_max is BACKOFF_MAX
    awaits_retries = idle_runs is not None and (is_test or not has_default_policy)
    new_policy = partial(RetryPolicy.for_waiting_run, is_test=is_test) if awaits_retries else RetryPolicy.from_arguments
    run = HandlerRun(
        shell,
        handler,
        options,
        run_options,
        new_policy(attempts, backoff, backoff_max, shell.chance),
        order=order,
        decode=decode,
        batches=batches,
        results=results,
    )
    execute = run.on_patterns if has_patterns else partial(run.on_topics, start=start, waits=wait_for_topic)
    return await run_supervised(run, execute, supervised, idle_runs, awaits_retries=awaits_retries)


async def run_supervised(
    run: HandlerRun,
    execute: Callable[[asyncio.Event], Awaitable[RunStatistics]],
    supervised: SupervisedRun,
    idle_runs: IdleRuns | None,
    *,
    awaits_retries: bool = True,
) -> RunStatistics:
    """Call ``execute`` with the event that stops it."""
    async with supervised:
        if idle_runs is None:
            return await execute(supervised.stop)
        watched = IdleRun(run, awaits_retries=awaits_retries)
        async with idle_runs.watching(watched, supervised.stop):
            return await execute(watched.stop)


def batch_limits(batch: int, batch_wait: Duration, several_per_key: object, options: BatchOptions) -> BatchLimits:
    """Validate the arguments of ``Corgi.run_batches``. Raises "invalid-argument"."""
    if unknown := sorted(options.keys() - BatchOptions.__optional_keys__):
        hint = "batches are always handled at least once" if "semantics" in unknown else ""
        raise CorgiError("invalid-argument", f"run_batches has no option {', '.join(unknown)}", hint=hint)
    wait_s = 0 if batch_wait == 0 else seconds(batch_wait, "batch_wait")
    if wait_s > BATCH_WAIT_S_MAX:
        raise CorgiError("invalid-argument", f"batch_wait must be at most one minute, not {batch_wait!r}")
    if not isinstance(several_per_key, bool):
        raise CorgiError("invalid-argument", f"several_per_key must be True or False, not {several_per_key!r}")
    return BatchLimits(between(batch, "batch", 1, BATCH_MAX), wait_s, several_per_key)


async def run_in_store(
    shell: Shell,
    store: Store,
    topics: str | Iterable[str],
    *,
    group: str,
    batch: int,
    attempts: int,
    backoff: Duration,
    backoff_max: Duration,
    handler_timeout: Duration | None,
    stop: asyncio.Event | None,
    **member_options: Any,
) -> LocalStatistics:
    """Implement ``Corgi.run_in``. ``member_options`` are further arguments of ``consume_options``."""
    _check_stop(stop)
    options = consume_options(shell, topics, group, **member_options)
    batch_max = between(batch, "batch", 1, BATCH_MAX)
    run_options = _run_options(options, store.concurrency, handler_timeout)
    policy = RetryPolicy.from_arguments(attempts, backoff, backoff_max, shell.chance)
    async with SupervisedRun(shell.loop, options.member.group, options.required, stop) as supervised:
        await required_routes(shell, options)
        failures = FailureHandler(shell, options.member.group, policy)
        run_options = replace(run_options, supervised=supervised)
        source = DatabaseSource(shell, store, options, batch_max, failures)
        outcomes = Outcomes(shell, run_options, source, failures)
        source.abort = outcomes.shutdown.abort
        finisher = JobFinisher(outcomes, HandlerCalls(shell, run_options, source.transact))
        totals = await Runner(source, Slots(store.concurrency), finisher).run(supervised.stop)
    failed = totals.failed + source.withdrawn
    return LocalStatistics(
        source.handled, source.transactions, failed, totals.dead, totals.handovers, totals.lost_units
    )


def _run_options(
    options: ConsumeOptions, concurrency: int, handler_timeout: Duration | None, *, threads: bool = False
) -> RunOptions:
    timeout_s = 0.0 if handler_timeout is None else seconds(handler_timeout, "handler_timeout")
    member = options.member
    return RunOptions(
        concurrency, options.semantics, timeout_s, member.session_ms / 1000, member.rebalance_ms / 1000, threads
    )


def _check_handler(handler: object, decode: object, threads: object) -> None:
    for name, function in (("handler", handler), ("decode", decode or handler)):
        if not callable(function):
            raise CorgiError("invalid-argument", f"{name} must be a function that takes a message, not {function!r}")
    if not isinstance(threads, bool):
        hint = "concurrency sets the number of threads"
        raise CorgiError("invalid-argument", f"threads must be True or False, not {threads!r}", hint=hint)
    if threads and inspect.iscoroutinefunction(handler):
        raise CorgiError(
            "invalid-argument",
            f"a handler that runs in a thread must be a plain function, not {handler!r}",
            hint="run a coroutine function with the asynchronous client and without threads=True",
        )


def _check_results(results: object, semantics: str) -> None:
    if not isinstance(results, bool | Codec | None):
        raise CorgiError("invalid-argument", f"results must be True, False, None or a corgi.Codec, not {results!r}")
    if results and semantics != "at_least_once":
        text = f'results cannot be combined with semantics="{semantics}"'
        raise CorgiError("invalid-argument", text, hint="omit semantics; a job's result is stored exactly once")


def _check_stop(stop: object) -> None:
    if stop is not None and not isinstance(stop, asyncio.Event):
        raise CorgiError("invalid-argument", f"stop must be an asyncio.Event, not {stop!r}")


def _retry_mode(retry: Retry | None, order: str, semantics: str) -> str:
    one_of(order, "order", ("key", "partition", "none"))
    one_of(semantics, "semantics", ("at_least_once", "at_most_once", "exactly_once"))
    if retry is None:
        return "topic" if order == "none" and semantics == "at_least_once" else "place"
    if one_of(retry, "retry", ("place", "topic")) == "topic":
        if semantics != "at_least_once":
            text = f'retry="topic" cannot be combined with {semantics}'
            raise CorgiError("invalid-argument", text, hint='use retry="place"')
        if order != "none":
            text = f'retry="topic" would break order="{order}"'
            hint = 'use retry="place"; only on a topic without queues can you use order="none" instead'
            raise CorgiError("invalid-argument", text, hint=hint)
    return retry


def _check_pattern_options(start: StartAt, results: object) -> None:
    if start is not DEFAULT_START and start != "earliest":
        text = "a topic pattern starts each topic at its first message, so it takes no other start"
        raise CorgiError("invalid-argument", text, hint="to skip a topic's messages, reset the consumer group")
    if results:
        raise CorgiError("invalid-argument", "results needs the names of its topics, not a pattern")
