"""``corgi topic``: create, list, describe, alter, trim and delete topics."""

from typing import Annotated, Any, Literal

from cyclopts import App, Parameter

from corgi.base.errors import CorgiError
from corgi.base.support.formatting import format_bytes
from corgi.cli.connection import ClusterOption, call, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table, report_done
from corgi.cli.terminal import is_declined, plural, say
lazy from corgi import Corgi, StoredSize
lazy from corgi.base.topics.queue_parts import ExistingParts, QueuePart
lazy from corgi.client.messages import PartitionDescription, TopicDescription
lazy from corgi.client.topics.stored_sizes import largest_first

app = App(
    name="topic",
    help="Create, list, describe, alter, trim and delete topics.",
    help_epilogue="""Examples:

corgi topic create flights --partitions 8

corgi topic describe flights""",
    help_format="plaintext",
)
Settings = Annotated[tuple[str, ...], Parameter(name="--config", negative=())]
SIZE_COLUMNS = (">on disk", ">in objects")
Cleanup = Literal["", "delete", "compact", "compact,delete", "settled"]
CleanupGroups = Annotated[
    tuple[str, ...],
    Parameter(negative=(), help="With --cleanup settled: a consumer group to wait for. Repeatable."),
]
TopicArgument = Annotated[str, Parameter(help="The topic.")]


@app.command(help_epilogue="")
def create(
    name: str,
    /,
    *,
    kind: Literal["events", "jobs", "tasks", "inboxes", "table", "stream"] = "stream",
    partitions: int = 1,
    replicas: int | None = None,
    cleanup: Cleanup = "",
    cleanup_group: CleanupGroups = (),
    durability: Literal["", "fsync", "memory"] = "",
    availability: Literal["", "consistent", "available"] = "",
    queues: Annotated[bool, Parameter(negative=())] = False,
    delays: Annotated[bool, Parameter(negative=())] = False,
    results: str | None = None,
    config: Settings = (),
    colocate_with: str = "",
    if_not_exists: Annotated[bool, Parameter(negative=())] = False,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Create a topic. It accepts messages as soon as the command returns.

    Examples:

    corgi topic create orders --kind events --partitions 8
    corgi topic create prices --kind table
    corgi topic create resize --kind jobs --results 1d
    corgi topic create invoices --partitions 8 --colocate-with orders
    corgi topic create logs --config retention_ms=86400000

    JSON: {"name", "id", "partitions": [{"partition", "group", "leader",
    "replicas"}], "config": {}}

    Parameters
    ----------
    name
        1 to 249 letters, digits, '.', '_' or '-'.
    kind
        events: facts that several services each handle. jobs: work with priorities. inboxes: a queue for each key.
        table: the newest value of each key. stream (default): a log for bulk data. Other options take precedence.
    partitions
        The number of partitions. It can be raised later, but not lowered.
    replicas
        The replication factor, 3 to 8. It cannot be changed later. Default: the cluster's; see corgi cluster replicas.
    durability
        fsync (default): acknowledge when a majority has synced the message. memory: acknowledge before the sync;
        the latest messages can be lost if a majority loses power.
    availability
        Behaviour without a majority. consistent (default): refuse messages. available: spool them on one node's disk.
    queues
        Make each key a queue whose messages are acknowledged individually; see corgi queue.
        This setting and the partition count cannot be changed later.
    delays
        Honour the headers corgi-deliver-at and corgi-delay-ms, for Kafka clients. corgi pub --delay works on any topic.
    results
        With queues, keep the results of submitted jobs for this long, such as 1d; see corgi job submit.
        It cannot be enabled later. This also creates the topics NAME.results and NAME.batches.
    cleanup
        delete (default): apply retention. compact: keep only the newest message of each key.
        settled (needs --queues): delete a message once every --cleanup-group has acknowledged it.
    config
        A topic setting as KEY=VALUE, such as retention_ms, retention_bytes or max_batch_bytes. Repeatable.
        All settings are listed in docs/guides/topics.md.
    colocate_with
        Share Paxos groups with this topic, partition by partition. The partition counts must match.
    if_not_exists
        Succeed if the topic already exists.
    """

    async def work() -> TopicDescription:
        async with connected(cluster) as mq:
            named = {"cleanup": cleanup, "durability": durability, "queues": "true" if queues else ""}
            named["delays"] = "true" if delays else ""
            named["availability"] = availability
            named["cleanup_groups"] = ",".join(cleanup_group)
            settings = _settings(config) | {key: value for key, value in named.items() if value}
            if replicas is not None:
                settings["replicas"] = str(replicas)
            return await mq.topics.create(
                name, kind=kind, partitions=partitions, colocate_with=colocate_with, exist_ok=if_not_exists,
                results=results, **settings,
            )  # fmt: skip

    topic = run(work())
    report_done(output, document(topic), f"created {topic.name} with {plural(len(topic.partitions), 'partition')}")
    return Exit.OK


@app.command(name="list", help_epilogue="")
def list_(
    *,
    system: Annotated[bool, Parameter(negative=())] = False,
    sort: Literal["name", "size"] = "name",
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """List the topics and their sizes.

    Example: corgi topic list --sort size

    JSON: a list of topics in the form that corgi topic create prints, with
    "disk_bytes", which each replica stores, and "object_bytes". An unknown size
    is null, and ? in the table.

    Parameters
    ----------
    system
        Include Corgi's internal topics.
    sort
        size lists the topics with the most bytes on disk first.
    """

    async def work(mq: Corgi) -> tuple[list[TopicDescription], dict[str, StoredSize]]:
        topics = await mq.topics.list(system=system)
        return topics, await mq.topics.sizes(*topics)

    topics, sizes = call(cluster, work)
    if sort == "size":
        topics.sort(key=lambda topic: largest_first(sizes[topic.name]))
    if output == "json":
        print_json([document(topic) | _size_fields(sizes[topic.name]) for topic in topics])
    elif topics:
        print_table(
            ("topic", ">partitions", *SIZE_COLUMNS, "settings"),
            [(one.name, len(one.partitions), *_size_cells(sizes[one.name]), _shown(one.config)) for one in topics],
        )
    else:
        say("there are no topics; create one: corgi topic create NAME --kind KIND --partitions N")
    return Exit.OK


@app.command(help_epilogue="")
def describe(name: TopicArgument, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Show a topic's size, and the leader, replicas and offsets of each partition.

    Example: corgi topic describe flights

    JSON: as for corgi topic create, with the offsets "start" and "end" in each
    partition. Compacted topics add "compacted_to", the offset below which only
    the newest message of each key remains, and "dirty_ratio", the fraction of
    bytes after that offset. The sizes are as in corgi topic list. "parts" has
    {"name", "role"} and the sizes of its results, dead letters and so on.
    """
    topic, parts, sizes = call(cluster, lambda mq: _describe(mq, name))
    if output == "json":
        listed = [{"name": part.name, "role": part.role.value} | _size_fields(sizes[part.name]) for part in parts]
        print_json(document(topic, offsets=True) | _size_fields(sizes[name]) | {"parts": listed})
        return Exit.OK
    rows = [
        (p.partition, p.group, p.leader or "?", ",".join(map(str, p.replicas)), p.start, p.end, *_contents(p))
        for p in topic.partitions
    ]
    contents = (">compacted to", ">dirty") if _compacted(topic) else (">records",)
    print_table((">partition", ">group", ">leader", "replicas", ">start", ">end", *contents), rows)
    roles = {name: "messages"} | {part.name: part.role.value for part in parts}
    print_table(("topic", "holds", *SIZE_COLUMNS), [(one, roles[one], *_size_cells(sizes[one])) for one in roles])
    if topic.config:
        print(_shown(topic.config))
    return Exit.OK


@app.command(help_epilogue="")
def alter(
    name: TopicArgument,
    /,
    *,
    partitions: int = 0,
    cleanup: Cleanup = "",
    cleanup_group: CleanupGroups = (),
    availability: Literal["", "consistent", "available"] = "",
    config: Settings = (),
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Add partitions to a topic or change its settings.

    Examples:

    corgi topic alter flights --partitions 16

    # Restore a default
    corgi topic alter flights --config max_batch_bytes=

    JSON: as for corgi topic create.

    Parameters
    ----------
    partitions
        The new partition count. It moves keys, so a compacted or colocated topic must be empty.
    cleanup
        How messages are deleted; see corgi topic create.
    availability
        Whether messages are accepted without a majority; see corgi topic create.
    config
        KEY=VALUE, or KEY= to restore the default. Repeatable.
    """
    named = {"availability": availability, "cleanup": cleanup, "cleanup_groups": ",".join(cleanup_group)}
    config = (*config, *(f"{key}={value}" for key, value in named.items() if value))
    if not partitions and not config:
        raise CorgiError("invalid-argument", "no change was requested", hint="use --partitions or --config")
    topic = call(cluster, lambda mq: mq.topics.alter(name, partitions=partitions, **_settings(config)))
    text = f"{topic.name} has {plural(len(topic.partitions), 'partition')}, settings: {_shown(topic.config)}"
    report_done(output, document(topic), text)
    return Exit.OK


@app.command(help_epilogue="")
def trim(
    name: TopicArgument,
    /,
    *,
    before: str,
    partition: int = -1,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Permanently delete the oldest messages of a topic.

    Examples:

    corgi topic trim flights --before 1200 --partition 3

    # Delete all stored messages
    corgi topic trim flights --before latest

    JSON: {"topic", "starts": {"0": first remaining offset}}

    Parameters
    ----------
    before
        The first offset to keep, or latest.
    partition
        The partition to trim. Required with an offset; with latest, the default is all partitions.
    """
    if before != "latest" and not (before.isascii() and before.isdigit() and partition >= 0):
        raise CorgiError(
            "invalid-argument",
            f"--before {before!r} must be latest, or an offset of one partition",
            hint="an offset needs --partition",
        )

    async def work() -> dict[int, int]:
        async with connected(cluster) as mq:
            wanted = await mq.topics.offsets(name) if before == "latest" else {partition: int(before)}
            if partition >= 0:
                if partition not in wanted:
                    raise CorgiError("unknown-partition", f"{name!r} has no partition {partition}")
                wanted = {partition: wanted[partition]}
            return await mq.topics.trim(name, wanted)

    starts = run(work())
    if output == "json":
        print_json({"topic": name, "starts": {str(number): start for number, start in starts.items()}})
    else:
        print_table((">partition", ">start"), list(starts.items()))
    return Exit.OK


@app.command(help_epilogue="")
def free_dedup_id(
    name: TopicArgument,
    dedup_id: str,
    /,
    *,
    key: str | None = None,
    partition: int | None = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Free a deduplication ID, so that the next publish with it is stored.

    Example: corgi topic free-dedup-id reports report-7

    JSON: {"freed"}

    Parameters
    ----------
    dedup_id
        The ID.
    key
        The key with which it was published, if any.
    partition
        The partition with which it was published, if any.
    """
    freed = call(cluster, lambda mq: mq.topics.free_dedup_id(name, dedup_id, key=key, partition=partition))
    unused = f"the deduplication ID {dedup_id!r} is not in use; if its message has a key, pass --key"
    report_done(output, {"freed": freed}, f"freed the deduplication ID {dedup_id!r}" if freed else unused)
    return Exit.OK


@app.command(help_epilogue="")
def delete(
    name: TopicArgument,
    /,
    *,
    yes: Annotated[bool, Parameter(name=("--yes", "-y"), negative=())] = False,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Delete a topic and all its messages.

    Example: corgi topic delete flights

    JSON: {"deleted": "flights"}

    Parameters
    ----------
    yes
        Do not ask for confirmation. The command asks only on a terminal.
    """
    if not yes and is_declined(f"delete {name} and everything in it?"):
        say("nothing was deleted")
        return Exit.FAILURE
    call(cluster, lambda mq: mq.topics.delete(name))
    report_done(output, {"deleted": name}, f"deleted {name}")
    return Exit.OK


def document(topic: TopicDescription, *, offsets: bool = False) -> dict[str, Any]:
    """Build the JSON form of a topic."""
    partitions = []
    for p in topic.partitions:
        row: dict[str, Any] = {
            "partition": p.partition,
            "group": p.group,
            "leader": p.leader,
            "replicas": list(p.replicas),
        }
        if offsets:
            row |= {"start": p.start, "end": p.end}
            if p.compacted_to >= 0:
                row |= {"compacted_to": p.compacted_to, "dirty_ratio": p.dirty_ratio}
        partitions.append(row)
    return {"name": topic.name, "id": topic.id, "partitions": partitions, "config": topic.config}


async def _describe(mq: Corgi, name: str) -> tuple[TopicDescription, list[QueuePart], dict[str, StoredSize]]:
    """Return a topic, those of its parts that the user may see, and the sizes of all of them."""
    topic = await mq.topics.describe(name)
    topics = {one.name: one for one in await mq.topics.list()}
    parts = ExistingParts(topics).of(name, topic.config)
    return topic, parts, await mq.topics.sizes(topic, *[topics[part.name] for part in parts])


def _size_fields(size: StoredSize) -> dict[str, Any]:
    return {"disk_bytes": size.disk_bytes, "object_bytes": size.object_bytes}


def _size_cells(size: StoredSize) -> list[str]:
    return ["?" if count is None else format_bytes(count) for count in (size.disk_bytes, size.object_bytes)]


def _contents(partition: PartitionDescription) -> tuple[object, ...]:
    """Return a partition's record count, or its compaction progress if offsets may have gaps."""
    if partition.compacted_to < 0:
        return (partition.end - partition.start,)
    return partition.compacted_to, f"{partition.dirty_ratio:.0%}"


def _compacted(topic: TopicDescription) -> bool:
    return any(partition.compacted_to >= 0 for partition in topic.partitions)


def _settings(pairs: tuple[str, ...]) -> dict[str, Any]:
    """Parse KEY=VALUE pairs. An empty value restores the default."""
    settings: dict[str, Any] = {}
    for pair in pairs:
        key, equals, value = pair.partition("=")
        if not equals or not key:
            raise CorgiError("invalid-argument", f"--config {pair!r} is not KEY=VALUE", hint="see: corgi topic --help")
        if key in ("timeout", "partitions", "name", "colocate_with", "kind", "exist_ok", "results"):
            raise CorgiError("invalid-argument", f"a topic has no setting {key!r}", hint="see: corgi topic --help")
        settings[key] = value or None
    return settings


def _shown(config: dict[str, str]) -> str:
    return " ".join(f"{key}={value}" for key, value in sorted(config.items())) or "defaults"
