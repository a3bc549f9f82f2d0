"""What the functions of an app declare about the cluster, and how the cluster differs from that.

A worker sends its declarations to the cluster, which decides which of them are in force (``broker/queues/takeovers``).
The worker reports what an operator has overruled. ``corgi app apply`` overrules operators.
"""

from __future__ import annotations

import asyncio
import logging
import shlex
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Sequence
from functools import partial
from hashlib import sha256
from typing import Any, Literal, NamedTuple, cast

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.jobs.job_results import GROUP_DEFAULT, source_of
from corgi.base.topics.part_names import batches_name, results_name
from corgi.client.admin.queue_controls import GroupQueues, QueueControls, QueueLimits, change_of
from corgi.client.messages import TopicDescription
lazy from corgi.base.jobs.declarations import FINGERPRINT_BYTES, Cron, Declaration, Origin
lazy from corgi.client.admin.schedules import Schedule, Schedules
lazy from corgi.client.corgi import Corgi
lazy from corgi.client.transport.requests import ask_for, route_of
lazy from corgi.wire.declaration_messages import Declare, DeclareReply
lazy from corgi.wire.group_messages import DescribeGroup, DescribeGroupReply

logger = logging.getLogger("corgi.client")
GROUP = GROUP_DEFAULT
REQUESTS_AT_ONCE = 16
_NO_CONTROLS = QueueControls(False, (), 1, None, None, None)


class FunctionQueue(NamedTuple):
    """The queue of one function. Its schedule has the topic's name. ``options`` are those that only workers use."""

    topic: str
    partitions: int
    limits: QueueLimits
    schedule: Cron | None
    options: tuple[float, ...]
    argument_type: bytes
    result_type: bytes

    def declaration(self) -> Declaration:
        limits = change_of(cast("QueueLimits", {name: one for name, one in self.limits.items() if one is not None}))
        # Queues store fingerprints, so unchanged code must keep its own. The node compares the result's type itself.
        encoded = msgspec.msgpack.encode((limits.limits, self.schedule, self.options, self.argument_type))
        fingerprint = sha256(encoded).digest()[:FINGERPRINT_BYTES]
        return Declaration(fingerprint, limits, self.schedule, self.argument_type, self.result_type)


class Difference(NamedTuple):
    """One thing in which the cluster differs from an app.

    Attributes:
        state: "missing" can be added without overruling anybody, "different" cannot, and "left" is not declared.
        command: The command that resolves it, if there is one.
        resolve: Does the same. It is None for what would have to be deleted, or cannot be changed.
    """

    topic: str
    subject: str
    state: Literal["missing", "different", "left"]
    stored: str
    declared: str
    command: str
    resolve: Callable[[], Awaitable[object]] | None = None


def missing_topic(mq: Corgi, declared: FunctionQueue) -> Difference:
    """Return the difference whose resolution creates a function's topics, or completes an interrupted creation."""
    topic, partitions = declared.topic, declared.partitions
    command = f"corgi topic create {topic} --kind tasks --partitions {partitions} --if-not-exists"
    create = partial(mq.topics.create, topic, kind="tasks", partitions=partitions, exist_ok=True)
    return Difference(topic, "topic", "missing", "", f"{partitions} partitions", command, create)


async def resolve(difference: Difference) -> None:
    """Make the change. If that is denied, the error has the command for an administrator."""
    assert difference.resolve is not None
    try:
        await difference.resolve()
    except CorgiError as error:
        if error.code != "permission-denied":
            raise
        text = f"the {difference.subject} of {difference.topic} is {difference.state}, and {error.message}"
        hint = f"an administrator must run: {difference.command} (or, for all functions: corgi app apply MODULE:APP)"
        raise CorgiError(error.code, text, hint=hint, in_doubt=False) from None
    logger.info("stored the %s of %s: %s", difference.subject, difference.topic, difference.declared)


async def resolve_all(differences: Sequence[Difference]) -> None:
    """Create the topics, and then store the rest."""
    await _each(resolve, [one for one in differences if one.subject == "topic"])
    await _each(resolve, [one for one in differences if one.subject != "topic"])


async def override(mq: Corgi, declarations: Sequence[FunctionQueue]) -> None:
    """Make all declared limits and schedules the app's again, also those to which an operator has given that value."""

    async def store(declared: FunctionQueue) -> None:
        if limits := {name: value for name, value in declared.limits.items() if value is not None}:
            await _store_limits(mq, declared.topic, cast("QueueLimits", limits))
        if declared.schedule is not None:
            await _store_schedule(mq, declared.topic, declared.schedule)

    await _each(store, declarations)


async def prepare_worker(mq: Corgi, declarations: Sequence[FunctionQueue]) -> dict[str, DeclareReply]:
    """Create the topics, declare the functions, and warn of what stays different. Return the replies by topic."""
    topics = {topic.name: topic for topic in await mq.topics.list()}
    found = [one for declared in declarations for one in _topic_differences(mq, declared, topics)]
    await resolve_all([one for one in found if one.state == "missing"])
    replies = await _each(partial(declare, mq), declarations)
    by_topic = {declared.topic: reply for declared, reply in zip(declarations, replies, strict=True)}
    differing = [declared for declared in declarations if by_topic[declared.topic].differs]
    found = [one for one in found if one.state != "missing"]
    found += await _setting_differences(mq, differing, by_topic, reads_all=True)
    missing = [one for one in found if (one.subject, one.state) == ("schedule", "missing")]
    added = [one for one in missing if not by_topic[one.topic].may_schedule]  # this raises, with the remedy
    await resolve_all(added)
    for one in [one for one in found if one not in added]:
        _warn_of(one)
    return by_topic


async def declare(mq: Corgi, declared: FunctionQueue) -> DeclareReply:
    route = await route_of(mq._shell, declared.topic)
    request = Declare(route.topic, 0, GROUP, declared.declaration())
    request.check()
    return await ask_for(mq._shell, request, DeclareReply, group=int(route.groups[0]))


def _warn_of(one: Difference) -> None:
    command = "corgi app apply MODULE:APP" if one.resolve is not None else one.command
    remedy = f"to follow the code, run: {command}" if command else "it cannot be changed"
    text = "the %s of %s stays at %s, although the function declares %s; %s"
    logger.warning(text, one.subject, one.topic, one.stored or "none", one.declared or "none", remedy)


async def differences_of(mq: Corgi, declarations: Sequence[FunctionQueue], *, app: str = "") -> list[Difference]:
    """Compare the cluster with some functions. With the name of their ``app``, also find what is left of others."""
    topics = {topic.name: topic for topic in await mq.topics.list()}
    found = [one for declared in declarations for one in _topic_differences(mq, declared, topics)]
    found += await _setting_differences(mq, declarations, topics.keys(), reads_all=bool(app))
    order = {declared.topic: number for number, declared in enumerate(declarations)}
    found.sort(key=lambda one: order[one.topic])
    left = [name for name, topic in topics.items() if app and name not in order and is_function_of(app, topic)]
    return found + [one for some in await _each(partial(_left_behind, mq), left) for one in some]


async def _setting_differences(
    mq: Corgi, declarations: Sequence[FunctionQueue], existing: Container[str], *, reads_all: bool
) -> list[Difference]:
    """Compare the limits and the schedules. Without ``reads_all``, skip the functions that declare none."""
    is_raised = any(declared.limits.get("key_concurrency") for declared in declarations)
    used = await _used_topics(mq) if is_raised else set()

    async def compare(declared: FunctionQueue) -> list[Difference]:
        name = declared.topic
        reads_controls = name in existing and (reads_all or declared.limits)
        controls = await mq.queues.controls(name, group=GROUP) if reads_controls else _NO_CONTROLS
        is_used = name in existing and (await route_of(mq._shell, name)).topic in used
        reads_schedules = name in existing and (reads_all or declared.schedule)
        schedules = await mq.schedules.list(name) if reads_schedules else []
        return [
            *_limit_differences(mq, declared, controls, is_used=is_used),
            *_schedule_differences(mq, declared, next((one for one in schedules if one.name == name), None)),
        ]

    return [one for found in await _each(compare, declarations) for one in found]


def is_function_of(app: str, topic: TopicDescription) -> bool:
    """Return whether a topic has the name and the results of a function of this app."""
    if source_of(topic.name, topic.config):  # the companion of a topic that has the app's name
        return False
    owner, _, function = topic.name.partition(".")
    return owner == app and bool(function) and "." not in function and topic.config.get("results_group") == GROUP


def _topic_differences(mq: Corgi, declared: FunctionQueue, topics: dict[str, TopicDescription]) -> Iterator[Difference]:
    name = declared.topic
    if not {name, results_name(name), batches_name(name)} <= topics.keys():
        yield missing_topic(mq, declared)
    elif (count := len(topics[name].partitions)) != declared.partitions:
        yield Difference(name, "partition count", "different", str(count), str(declared.partitions), "")


def _limit_differences(
    mq: Corgi, declared: FunctionQueue, controls: QueueControls, *, is_used: bool
) -> Iterator[Difference]:
    """A new limit only restricts, but ``key_concurrency`` lifts one: 1 may be an operator's choice."""
    topic = declared.topic
    for name in QueueLimits.__annotations__:
        stored, wanted, default = getattr(controls, name), declared.limits.get(name), getattr(_NO_CONTROLS, name)
        command = f"corgi queue configure {topic} --group {GROUP} --{name.replace('_', '-')} {wanted or 'none'}"
        if wanted is None and stored != default:
            yield Difference(topic, name, "left", str(stored), "", command)
        elif wanted is not None and stored != wanted:
            is_missing = stored == default and not (name == "key_concurrency" and is_used)
            configure = partial(_store_limits, mq, topic, cast("QueueLimits", {name: wanted}))
            state: Literal["missing", "different"] = "missing" if is_missing else "different"
            yield Difference(topic, name, state, str(stored or ""), str(wanted), command, configure)


def _schedule_differences(mq: Corgi, declared: FunctionQueue, stored: Schedule | None) -> Iterator[Difference]:
    topic, cron = declared.topic, declared.schedule
    if cron is None:
        yield from [] if stored is None else [_left_schedule(stored)]
        return
    options = ["--cron", cron.expression, "--zone", cron.zone]
    value = [] if cron.value is None else [cron.value.decode(errors="replace")]
    command = shlex.join(["corgi", "schedule", "put", topic, topic, *value, *options])
    put = partial(_store_schedule, mq, topic, cron)
    wanted = f"{cron.expression} ({cron.zone})"
    if stored is None:
        yield Difference(topic, "schedule", "missing", "", wanted, command, put)
    elif stored.suspended or not _is_same(stored, cron):
        yield Difference(topic, "schedule", "different", _described(stored), wanted, command, put)


async def _store_limits(mq: Corgi, topic: str, limits: QueueLimits) -> None:
    await GroupQueues(mq._shell, GROUP, await route_of(mq._shell, topic), Origin.APP).change(change_of(limits))


async def _store_schedule(mq: Corgi, topic: str, cron: Cron) -> None:
    await Schedules(mq._shell, Origin.APP).put(
        topic, topic, cron.value, cron=cron.expression, zone=cron.zone, headers=cron.headers
    )


def _is_same(stored: Schedule, cron: Cron) -> bool:
    """``corgi schedule put`` stores an omitted value as an empty one."""
    has_value = stored.truncated or (stored.value or b"") == (cron.value or b"")
    return has_value and (stored.cron, stored.zone) == (cron.expression, cron.zone)


def _left_schedule(schedule: Schedule) -> Difference:
    command = shlex.join(["corgi", "schedule", "delete", schedule.name, schedule.topic])
    return Difference(schedule.topic, "schedule", "left", _described(schedule), "", command)


def _described(schedule: Schedule) -> str:
    return f"{schedule.cron} ({schedule.zone})" + (f", suspended: {schedule.suspended}" if schedule.suspended else "")


async def _left_behind(mq: Corgi, topic: str) -> list[Difference]:
    stats = await mq.queues.stats(topic, group=GROUP)
    unfinished = stats.unsettled + stats.delayed
    stored = f"unfinished jobs: {unfinished}, dead letters: {stats.dead}"
    schedules = map(_left_schedule, await mq.schedules.list(topic))
    return [Difference(topic, "topic", "left", stored, "", f"corgi topic delete {topic}"), *schedules]


async def _used_topics(mq: Corgi) -> set[int]:
    """Return the IDs of the topics in which a worker or an operator has started the consumer group."""
    home = mq._shell.core.routing.home(GROUP)
    try:
        reply = await ask_for(mq._shell, DescribeGroup(GROUP), DescribeGroupReply, group=home)
    except CorgiError as error:
        if error.code != "unknown-group":
            raise
        return set()
    return {one.topic for one in reply.settled}


async def _each[T](function: Callable[[Any], Awaitable[T]], items: Iterable[Any]) -> list[T]:
    """Call a function for each item, a few at a time. Raise the first error once no call is running."""
    slots = asyncio.Semaphore(REQUESTS_AT_ONCE)
    errors: list[CorgiError] = []

    async def call(item: Any) -> Any:
        async with slots:
            try:
                return None if errors else await function(item)
            except CorgiError as error:
                errors.append(error)

    results = await asyncio.gather(*map(call, items))
    if errors:
        raise errors[0]
    return results
