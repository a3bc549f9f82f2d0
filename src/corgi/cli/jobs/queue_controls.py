"""The subcommands of ``corgi queue`` that count, pause and limit a consumer group's queues."""

from typing import Annotated, Any
lazy from collections.abc import Awaitable, Callable

from cyclopts import Parameter

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, run
from corgi.cli.consumers.group_names import connected_for_group
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table, report_done
from corgi.cli.terminal import printable, say
lazy from corgi.client.admin.queue_controls import QueueControls, QueueStats
lazy from corgi.client.admin.queues import checked_stats, pause_check
lazy from corgi.client.corgi import Corgi

GroupOption = Annotated[str, Parameter(name=("--group", "-g"))]
COUNTS = ("ready", "running", "retrying", "waiting", "delayed", "dead")
KEY_LIMITS = ("key_concurrency", "key_rate")
LIMITS = (*KEY_LIMITS, "concurrency", "rate")
TopicArgument = Annotated[str, Parameter(help="The topic.")]
QueueTopicArgument = Annotated[str, Parameter(help="A topic that was created with --queues.")]
ConsumerGroupOption = Annotated[GroupOption, Parameter(help="The consumer group.")]


def stats(
    topic: QueueTopicArgument, /, *, group: GroupOption, cluster: ClusterOption = None, output: OutputOption = "table"
) -> int:
    """Count a consumer group's messages in the whole topic.

    JSON: {"ready", "running", "retrying", "waiting", "delayed", "dead",
    "paused"}

    Parameters
    ----------
    group
        The consumer group. It need not exist yet.
    """

    async def work() -> tuple[QueueStats, bool]:
        async with connected_for_group(cluster, group) as mq:
            return await checked_stats(mq.queues, topic, group)

    found, dead_known = run(work())
    if not dead_known:
        say(f"warning: the dead letters are not counted, because you may not read the redrive topic of {topic}")
    counts = {name: getattr(found, name) for name in COUNTS}
    if output == "json":
        print_json(counts | {"paused": found.paused})
    else:
        print_table(
            [f">{name}" for name in COUNTS], [tuple((counts if dead_known else counts | {"dead": "unknown"}).values())]
        )
        if found.paused:
            say(f"consumer group {group} is paused")
    return Exit.OK


def pause(
    topic: TopicArgument,
    key: str | None = None,
    /,
    *,
    group: ConsumerGroupOption,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Stop delivering messages to a consumer group, or only those of one key.

    JSON: {"paused"}

    Parameters
    ----------
    key
        Pause only this queue.
    """
    return _set_paused(topic, key, group, cluster, output, paused=True)


def resume(
    topic: TopicArgument,
    key: str | None = None,
    /,
    *,
    group: ConsumerGroupOption,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Undo corgi queue pause with the same arguments.

    JSON: {"paused"}

    Parameters
    ----------
    key
        Resume only this queue.
    """
    return _set_paused(topic, key, group, cluster, output, paused=False)


def configure(
    topic: TopicArgument,
    key: str | None = None,
    /,
    *,
    group: ConsumerGroupOption,
    key_concurrency: str | None = None,
    key_rate: str | None = None,
    concurrency: str | None = None,
    rate: str | None = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Set or show a consumer group's limits. The value none removes a limit.

    Example: corgi queue configure jobs --group workers --key-rate 10/s

    JSON: {"key_concurrency", "key_rate", "concurrency", "rate", "paused",
    "paused_keys", "key_limits": [{"key", "key_concurrency", "key_rate"}]}

    Parameters
    ----------
    key
        Give only this key its own --key-concurrency or --key-rate. With none, the group's limit applies again.
    key_concurrency
        How many messages of one key may run at once. More than 1 gives up their order.
    key_rate
        The rate for each key, such as 10/s, 100/m or 3/5m.
    concurrency
        How many messages the whole group may have in flight.
    rate
        The rate for the whole group.
    """
    given = zip(LIMITS, (key_concurrency, key_rate, concurrency, rate), strict=True)
    limits: Any = {name: _limit(name, text) for name, text in given if text is not None}

    async def work() -> QueueControls:
        async with connected_for_group(cluster, group) as mq:
            return await mq.queues.configure(topic, group=group, key=key, **limits)

    found = run(work())
    values = {name: getattr(found, name) for name in LIMITS}
    keys = [paused.decode(errors="replace") for paused in found.paused_keys]
    owns = [
        (own.key.decode(errors="replace"), {name: getattr(own, name) for name in KEY_LIMITS})
        for own in found.key_limits
    ]
    if output == "json":
        key_limits = [{"key": name} | own for name, own in owns]
        print_json(values | {"paused": found.paused, "paused_keys": keys, "key_limits": key_limits})
    else:
        rows = [(name, value or "none") for name, value in values.items()]
        rows += [("paused", "yes" if found.paused else "no"), *[("paused key", printable(one)) for one in keys]]
        rows += [(f"{limit} of {printable(name)}", own[limit]) for name, own in owns for limit in own if own[limit]]
        print_table(("control", "value"), rows)
    return Exit.OK


def call_with_pauses[T](
    cluster: str | None, topic: str, group: str, query: Callable[[Corgi], Awaitable[T]]
) -> tuple[T, Callable[[bytes | None], bool]]:
    """Return the result of a query, and a test of whether a key is paused."""

    async def work() -> tuple[T, Callable[[bytes | None], bool]]:
        async with connected_for_group(cluster, group) as mq:
            return await query(mq), await pause_check(mq.queues, topic, group)

    return run(work())


def _set_paused(topic: str, key: str | None, group: str, cluster: ClusterOption, output: str, *, paused: bool) -> int:
    async def work() -> None:
        async with connected_for_group(cluster, group) as mq:
            await (mq.queues.pause if paused else mq.queues.resume)(topic, group=group, key=key)

    run(work())
    what = topic if key is None else f"{printable(key)} in {topic}"
    report_done(output, {"paused": paused}, f"{'paused' if paused else 'resumed'} {what} for consumer group {group}")
    return Exit.OK


def _limit(name: str, text: str) -> int | str | None:
    if text == "none":
        return None
    if name.endswith("rate"):
        return text
    if not (text.isascii() and text.isdigit() and len(text) < 20):
        raise CorgiError("invalid-argument", f"--{name.replace('_', '-')} must be a number or none, not {text!r}")
    return int(text)
