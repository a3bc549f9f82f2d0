"""``corgi group``: list, describe, reset and delete consumer groups."""

from typing import Annotated, Any

from cyclopts import App, Parameter
lazy import msgspec

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, call, connected, run
from corgi.cli.consumers import group_filter, idle_groups
from corgi.cli.exit_codes import Exit
from corgi.cli.messages.sub import start_of
from corgi.cli.output import OutputOption, print_json, print_table, report_done
from corgi.cli.terminal import format_duration, is_declined, plural, say
lazy from corgi.client.admin.groups import GroupDescription
lazy from corgi.client.admin.lateness import Lateness

app = App(
    name="group",
    help="List, describe, filter, reset and delete consumer groups.",
    help_epilogue="""Examples:

corgi group list

corgi group describe billing

corgi group reset billing flights --to earliest""",
    help_format="plaintext",
)
app.command(group_filter.app)
MEMBER_SHOWN = 12  # characters of a member's name shown in a table


@app.command(name="list", help_epilogue="")
def list_(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """List the consumer groups.

    Example: corgi group list -o json

    JSON: [{"group", "kind", "members", "topics", "slices", "coordinator"}]. The
    kind is native, queues (a consumer group on a queue topic), classic or share
    (Kafka clients). The coordinator is a node id, or 0 during an election.
    """
    groups = call(cluster, lambda mq: mq.groups.list())
    if output == "json":
        print_json(
            [
                {
                    "group": group.name,
                    "kind": group.kind,
                    "members": group.members,
                    "topics": list(group.topics),
                    "slices": group.slices,
                    "coordinator": group.coordinator,
                }
                for group in groups
            ]
        )
    elif groups:
        print_table(
            ("group", "kind", ">members", ">slices", ">coordinator", "topics"),
            [(g.name, g.kind, g.members, g.slices, g.coordinator or "?", ", ".join(g.topics)) for g in groups],
        )
    else:
        say("there are no consumer groups")
    return Exit.OK


@app.command(help_epilogue="")
def describe(group: str, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Show a consumer group's members, assignments, committed offsets and lag.

    A member at the end of a partition is in push mode. A member that lags is in
    pull mode and fetches large batches.

    Example: corgi group describe billing

    JSON: {"group", "kind", "state", "epoch", "slices", "lag", "members":
    [{"member", "instance", "client", "topics", "silent_ms"}], "units": [{"topic",
    "partition", "slice", "member", "owner_epoch", "checkpoint", "ahead",
    "start", "end", "lag", "metadata", "committed_ms"}], "deliveries": [{"node",
    "member", "topic", "partition", "mode", "offset", "behind", "credit",
    "batches", "bytes", "switches"}], "behind_s", "ready_in_s"}

    A unit is a partition, or a key slice of one. checkpoint is the committed
    offset, or -1 before the first commit. ahead counts acknowledged messages after
    it. ready_in_s is null if the consumer group is not catching up.

    Parameters
    ----------
    group
        The consumer group.
    """

    async def work() -> tuple[GroupDescription, Lateness | None]:
        async with connected(cluster) as mq:
            described = await mq.groups.describe(group)
            try:
                return described, await mq.lateness(described)
            except CorgiError as error:
                if error.code != "permission-denied":
                    raise
                return described, None  # the lag in seconds comes from reading messages

    found, late = run(work())
    if output == "json":
        times = {
            "behind_s": None if late is None else round(late.behind_s, 3),
            "ready_in_s": None if late is None else late.ready_in_s and round(late.ready_in_s, 1),
        }
        print_json({**document(found), **times})
        return Exit.OK
    kind = "" if found.kind == "native" else f"{found.kind}, "
    who = plural(len(found.members), "member")
    if found.kind == "queues":
        who = plural(len({unit.member for unit in found.units if unit.member}), "worker")
    waiting = f", {found.waiting} waiting" if found.waiting else ""
    print(f"{found.name}: {kind}{found.state}, {who}, lag {found.lag}{_late(late)}{waiting}")
    if found.members:
        print_table(
            ("member", "client", "instance", "topics", ">silent ms"),
            [(_short(m.member), m.client, m.instance, ", ".join(m.topics), m.silent_ms) for m in found.members],
        )
    if found.units:
        modes = {(d.topic, d.partition, d.member): d.mode for d in found.deliveries}
        columns = ("topic", ">partition", ">slice", "member", ">checkpoint", ">ahead", ">end", ">lag", "mode")
        rows = [
            (
                unit.topic,
                unit.partition,
                unit.slice,
                _short(unit.member) or "-",
                unit.checkpoint if unit.checkpoint >= 0 else "-",
                unit.ahead or "",
                unit.end,
                unit.lag,
                modes.get((unit.topic, unit.partition, unit.member), ""),
            )
            for unit in found.units
        ]
        print_table(columns, rows)
    return Exit.OK


@app.command(help_epilogue="")
def create(group: str, topic: str, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Create a consumer group of queue workers, to pause or purge it before its first worker.

    Example: corgi group create billing jobs

    JSON: {"group", "topic"}

    Parameters
    ----------
    group
        The consumer group. Nothing changes if it exists in the topic.
    topic
        A topic with queues.
    """
    call(cluster, lambda mq: mq.groups.create(group, topic))
    report_done(output, {"group": group, "topic": topic}, f"{group} exists in {topic}")
    return Exit.OK


@app.command(help_epilogue="")
def reset(
    group: str,
    topic: str,
    /,
    *,
    to: str,
    partition: Annotated[tuple[int, ...], Parameter(negative=())] = (),
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Move a consumer group's committed offsets in a topic, backward or forward.

    Corgi and KIP-848 consumers can keep running: their partitions are revoked
    briefly and reassigned at the new position. Stop classic Kafka consumers
    first, and wait until static ones have timed out.

    Examples:

    corgi group reset billing flights --to earliest
    corgi group reset billing flights --to 2h --partition 3

    JSON: {"group", "topic", "offsets": {"0": 41}}

    Parameters
    ----------
    group
        The consumer group.
    topic
        A topic that it consumes.
    to
        earliest, latest, an offset, a time with a zone (2026-01-31T12:00:00Z), or an age (30s, 10m, 2h, 7d).
    partition
        Reset only this partition. Repeatable.
    """
    offsets = call(
        cluster, lambda mq: mq.groups.reset(group, topic, start_of(to, "--to"), partitions=partition or None)
    )
    text = f"{group} resumes {topic} at " + ", ".join(f"{number}/{at}" for number, at in offsets.items())
    by_partition = {str(number): at for number, at in offsets.items()}
    report_done(output, {"group": group, "topic": topic, "offsets": by_partition}, text)
    return Exit.OK


@app.command(help_epilogue="")
def delete(
    group: str | None = None,
    /,
    *,
    idle_for: str | None = None,
    dry_run: Annotated[bool, Parameter(negative=())] = False,
    yes: Annotated[bool, Parameter(name=("--yes", "-y"), negative=())] = False,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Delete a consumer group with its offsets and filters. It must have no members.

    Example: corgi group delete billing

    Example: corgi group delete --idle-for 30d --dry-run

    JSON: {"deleted": "billing"}. With --idle-for: {"idle": [{"group", "idle_ms"}],
    "deleted": [NAME]}. A group that was used again meanwhile is not deleted.

    Parameters
    ----------
    group
        The consumer group.
    idle_for
        Instead of one group, delete all that have had no members and no commits for this long, such as 30d.
        Groups of queues, and those with retries, dead letters or filters, are kept.
    dry_run
        With --idle-for, only list the groups.
    yes
        Do not ask for confirmation. The command asks only on a terminal.
    """
    if group is None and idle_for is not None:
        return idle_groups.delete(idle_for, cluster, output, dry_run=dry_run, yes=yes)
    if group is None or idle_for is not None or dry_run:
        hint = "corgi group delete NAME, or corgi group delete --idle-for 30d [--dry-run]"
        raise CorgiError(
            "invalid-argument", "give either a consumer group or --idle-for; --dry-run needs --idle-for", hint=hint
        )
    if not yes and is_declined(f"delete {group} and its committed offsets?"):
        say("nothing was deleted")
        return Exit.FAILURE
    call(cluster, lambda mq: mq.groups.delete(group))
    report_done(output, {"deleted": group}, f"deleted {group}")
    return Exit.OK


def document(group: GroupDescription) -> dict[str, Any]:
    """Build the JSON form of a consumer group."""
    found: dict[str, Any] = msgspec.to_builtins(group)
    name = found.pop("name")
    return {"group": name, "lag": group.lag, **found}


def _late(late: Lateness | None) -> str:
    if late is None or not late.behind_s:
        return ""
    ready = "not catching up" if late.ready_in_s is None else f"caught up in {format_duration(late.ready_in_s)}"
    return f", {format_duration(late.behind_s)} behind, {ready}"


def _short(member: str) -> str:
    return member if len(member) <= MEMBER_SHOWN else member[: MEMBER_SHOWN - 1] + "…"
