"""``corgi store``: inspect, verify and move the object store, and decide about its owner and its losses."""

import shlex
import time
from collections.abc import Awaitable, Callable
from typing import Annotated, Any
lazy import asyncio

from cyclopts import App, Parameter

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId
from corgi.cli.connection import ClusterOption, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table, report_done
from corgi.cli.progress import progress_bar
from corgi.cli.terminal import format_bytes, plural, printable, say
lazy from corgi.client.admin.object_store import (
    Reports,
    change_store,
    describe_store,
    fail_over_store,
    misplaced,
    new_ticket,
    verify_store,
)
lazy from corgi.client.transport.shell import Shell
lazy from corgi.wire.store_messages import BadObject, ChangeStore, StoreAction, check_location

Flag = Annotated[bool, Parameter(negative=())]

MOVE_POLL_S = 0.5
MOVE_STALL_S = 30.0  # how long a move may fail before the command gives up waiting
UNOWNED = ("empty", "stale", "displaced")

app = App(
    name="store",
    help="Inspect, verify and move the object store that holds old messages.",
    help_epilogue="""Examples:

corgi store verify --checksums

corgi store move s3://new-bucket/corgi""",
    help_format="plaintext",
)


@app.command(help_epilogue="")
def status(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Show where the objects are, who owns the store, and which objects cannot be read. Exits with 3 on a problem.

    Example: corgi store status

    JSON: {"ok", "groups": [{"group", "leader", "location", "state", "problem", "remote_bytes", "moving_to"}],
    "objects": [{"name", "state", "topic", "partition", "first", "last"}], "unlisted_objects"}
    """
    document = _document(_ask(cluster, describe_store))
    _show(document, output)
    return Exit.OK if document["ok"] else Exit.UNHEALTHY


@app.command(help_epilogue="")
def verify(
    *,
    checksums: Flag = False,
    location: str | None = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Check that the store has every object that the log refers to.

    Exits with 1 if it has not, if it cannot be read, or if a move is unfinished.

    Example: corgi store verify --checksums

    JSON: that of corgi store status, with "checked"

    Parameters
    ----------
    checksums
        Also have the nodes download every object and verify its checksum.
    location
        Also fail unless all objects are in this location. Use it before you delete any other.
    """

    async def work(shell: Shell) -> tuple[Reports, set[GroupId]]:
        before = await describe_store(shell)  # a move that ends meanwhile has had its source verified
        reports = await _verify(shell, checksums=checksums)
        after = await describe_store(shell)
        return reports, {group for one in (before, reports, after) for group in misplaced(one, location)}

    reports, elsewhere = _ask(cluster, work)
    document = _document(reports)
    document["checked"] = sum([report.checked for report in reports.values()])
    is_readable = document["ok"]
    _show(document | {"ok": is_readable and not elsewhere}, output)
    if is_readable and elsewhere:
        what = f"{plural(len(elsewhere), 'Paxos group')} had not moved to {location or 'the new location'}"
        raise CorgiError("store-moving", f"{what} during the check")
    if not is_readable:
        hint = "repair the store or put the objects back; if they are gone, see: corgi store accept-loss"
        raise CorgiError("object-unavailable", "some old messages cannot be read from the object store", hint=hint)
    declared = sum([one["state"] == "lost" for one in document["objects"]])
    rest = f", except for {declared} that were declared lost" if declared else ""
    say(f"checked {plural(document['checked'], 'object')}: all are {'intact' if checksums else 'present'}{rest}")
    return Exit.OK


@app.command(name="accept-loss", help_epilogue="")
def accept_loss(
    *, yes: Flag = False, checksums: Flag = False, cluster: ClusterOption = None, output: OutputOption = "table"
) -> int:
    """Declare the missing and damaged objects lost, so that readers get record-lost instead of waiting for them.

    Example: corgi store accept-loss --yes

    JSON: {"declared", "objects": [{"name", "state", "topic", "partition", "first", "last"}]}

    Parameters
    ----------
    yes
        Declare the loss. Without it, the command only lists the messages that it concerns.
    checksums
        Read every object, to find the damaged ones that no reader has met since the latest change of leader.
    """

    async def work(shell: Shell) -> list[BadObject]:
        reports = await _verify(shell, checksums=checksums)
        for report in reports.values():
            if report.verify_problem:
                raise CorgiError("store-unusable", f"nothing was declared lost: {report.verify_problem}")
        if not yes:
            return [one for bad in _harmed(reports).values() for one in bad]
        tried: dict[tuple[GroupId, int], BadObject] = {}
        while harmed := {g: bad for g, bad in _harmed(reports).items() if (g, bad[0].slot) not in tried}:
            for group, bad in harmed.items():
                slots = tuple([one.slot for one in bad])
                await change_store(shell, ChangeStore(group, StoreAction.ACCEPT_LOSS, objects=slots))
                tried.update({(group, one.slot): one for one in bad})
            reports = await describe_store(shell)
        return list(tried.values())

    objects = list(map(_object_document, _ask(cluster, work)))
    if output == "json":
        print_json({"declared": yes and bool(objects), "objects": objects})
    else:
        _show_objects(objects)
    if objects and not yes:
        raise CorgiError("invalid-argument", "nothing was declared lost", hint="to give these messages up, add --yes")
    say(f"declared {plural(len(objects), 'object')} lost" if objects else "no object is missing or known to be damaged")
    return Exit.OK


@app.command(name="take-over", help_epilogue="")
def take_over(*, force: Flag = False, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Make this cluster the owner of its store again. Run it only on the cluster that is in use, never on a copy.

    Any other copy of the cluster stops uploading and deleting, and this cluster later deletes that copy's uploads.

    Example: corgi store take-over

    JSON: {"groups"}

    Parameters
    ----------
    force
        Also take over a store that lacks some of this cluster's objects, because they are permanently gone.
    """

    async def work(shell: Shell) -> list[GroupId]:
        reports = await describe_store(shell)
        groups = [group for group, report in reports.items() if report.remote_bytes or report.standing in UNOWNED]
        for group in groups:
            await change_store(shell, ChangeStore(group, StoreAction.TAKE_OVER, force=force))
        return groups

    groups = _ask(cluster, work)
    report_done(output, {"groups": groups}, f"this cluster owns the objects of {plural(len(groups), 'Paxos group')}")
    return Exit.OK


@app.command(help_epilogue="")
def detach(*, force: Flag = False, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Give a copy of a cluster a folder of its own in the store. It then only reads the objects of its original.

    Example: corgi store detach

    JSON: {"groups"}

    Parameters
    ----------
    force
        Also detach a cluster that owns the store. It never deletes its present objects afterwards.
    """

    async def work(shell: Shell) -> list[GroupId]:
        ticket = new_ticket()
        reports = await _verify(shell, checksums=False)
        if not force and not any(report.standing in ("stale", "displaced") for report in reports.values()):
            hint = "if it is a copy all the same, add --force, and then run corgi store take-over on its original"
            raise CorgiError("invalid-argument", "no other copy of this cluster owns its store", hint=hint)
        groups = list(reports)
        for group in groups:
            await change_store(shell, ChangeStore(group, StoreAction.DETACH, ticket=ticket))
        return groups

    text = "new objects go into a folder of their own; the earlier ones stay readable until the original deletes them"
    report_done(output, {"groups": _ask(cluster, work)}, text)
    return Exit.OK


@app.command(help_epilogue="")
def move(
    location: str, /, *, no_wait: Flag = False, cluster: ClusterOption = None, output: OutputOption = "table"
) -> int:
    """Copy all objects to another location, verify them there, and switch to it. The old copies stay where they are.

    The nodes do the work while clients continue, and resume it after a restart. Run the command again to watch it.

    Example: corgi store move s3://new-bucket/corgi

    JSON: {"location", "finished"}

    Parameters
    ----------
    location
        An absolute path that all nodes share, or a URL such as s3://BUCKET/PREFIX.
    no_wait
        Return once the move has begun.
    """

    async def work(shell: Shell) -> None:
        await change_store(shell, ChangeStore(GroupId(0), StoreAction.MOVE, location=location))
        if not no_wait:
            await _watch_move(shell, location)

    check_location(location)
    _ask(cluster, work)
    if output == "json":
        print_json({"location": location, "finished": not no_wait})
    elif no_wait:
        say("the move has begun; see: corgi store status")
    else:
        say(f"all objects are verified in {location}; this cluster no longer uses the old location")
        say(f"before you delete that, run: corgi store verify --checksums --location {shlex.quote(location)}")
    return Exit.OK


@app.command(name="fail-over", help_epilogue="")
def fail_over(
    location: str, /, *, force: Flag = False, cluster: ClusterOption = None, output: OutputOption = "table"
) -> int:
    """Continue from a replica of a store that is lost, even if the replica lacks the last uploads.

    Stop the replication first. The objects that the replica lacks are copied if the old store still has them. Readers
    wait for the others, until you put them back or run corgi store accept-loss. The command can be repeated.

    Example: corgi store fail-over s3://replica-bucket/corgi

    JSON: {"location", "objects", "missing_objects"}

    Parameters
    ----------
    location
        The replica: an absolute path that all nodes share, or a URL such as s3://BUCKET/PREFIX.
    force
        Also accept a location that has none of the objects, because there is no replica.
    """
    check_location(location)
    counts = _ask(cluster, lambda shell: fail_over_store(shell, location, force=force))
    if output == "json":
        print_json({"location": location, "objects": counts.present, "missing_objects": counts.absent})
        return Exit.OK
    say(f"this cluster now uses {location}, which has {plural(counts.present, 'object')}")
    if counts.absent:
        say(f"it lacks {plural(counts.absent, 'object')}, for which readers wait; see: corgi store accept-loss")
    return Exit.OK


@app.command(name="cancel-move", help_epilogue="")
def cancel_move(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """End an unfinished move. The Paxos groups that have already switched move back.

    Example: corgi store cancel-move

    JSON: {"location"}
    """

    async def work(shell: Shell) -> str:
        for group, report in (await describe_store(shell)).items():
            if report.moving:
                await change_store(shell, ChangeStore(group, StoreAction.CANCEL_MOVE))
                return report.location
        return ""

    location = _ask(cluster, work)
    text = f"all objects return to {location}; see: corgi store status" if location else "no move is in progress"
    report_done(output, {"location": location or None}, text)
    return Exit.OK


def _ask[T](cluster: ClusterOption, work: Callable[[Shell], Awaitable[T]]) -> T:
    async def connected_work() -> T:
        async with connected(cluster) as mq:
            return await work(mq._shell)

    return run(connected_work(), until_terminated=True)


async def _verify(shell: Shell, *, checksums: bool) -> Reports:
    with progress_bar("verifying") as show:
        return await verify_store(
            shell, checksums=checksums, progress=lambda done, total: show(done, total, plural(done, "object"))
        )


async def _watch_move(shell: Shell, location: str) -> None:
    progress_at = time.monotonic()
    progress = None
    with progress_bar("moving") as show:
        while True:
            reports = await describe_store(shell)
            if reports[GroupId(0)].target != location:
                raise CorgiError("store-unusable", f"the move to {location} was replaced by a move to another location")
            left = [report for report in reports.values() if report.moving or report.target != location]
            if not left:
                return
            uncopied = sum([report.uncopied for report in left])
            show(len(reports) - len(left), len(reports), f"{plural(uncopied, 'object')} left in the current groups")
            problem = next(filter(None, [report.move_problem for report in left]), "")
            if not problem or (uncopied and (len(left), uncopied) < (progress or (0, 0))):
                progress_at = time.monotonic()
            elif time.monotonic() > progress_at + MOVE_STALL_S:
                hint = "the nodes keep trying; run the command again to watch them, or see corgi store cancel-move"
                raise CorgiError("store-unusable", f"the move makes no progress: {problem}", hint=hint)
            progress = (len(left), uncopied) if uncopied else progress
            await asyncio.sleep(MOVE_POLL_S)


def _harmed(reports: Reports) -> dict[GroupId, list[BadObject]]:
    harmed = {group: [one for one in r.bad if one.state in ("missing", "damaged")] for group, r in reports.items()}
    return {group: bad for group, bad in harmed.items() if bad}


def _document(reports: Reports) -> dict[str, Any]:
    groups = [
        {
            "group": group,
            "leader": report.leader,
            "location": report.location,
            "state": report.standing,
            "problem": report.verify_problem or report.problem or report.move_problem,
            "remote_bytes": report.remote_bytes,
            "moving_to": report.target if report.moving else None,
        }
        for group, report in reports.items()
    ]
    objects = [_object_document(one) for report in reports.values() for one in report.bad]
    is_ok = not any(one["problem"] for one in groups) and all(one["state"] == "lost" for one in objects)
    unlisted = sum([report.more_bad for report in reports.values()])
    return {"ok": is_ok, "groups": groups, "objects": objects, "unlisted_objects": unlisted}


def _object_document(one: BadObject) -> dict[str, Any]:
    return {field: getattr(one, field) for field in ("name", "state", "topic", "partition", "first", "last")}


def _show(document: dict[str, Any], output: OutputOption) -> None:
    if output == "json":
        print_json(document)
        return
    used = [one for one in document["groups"] if one["remote_bytes"] or one["problem"] or one["moving_to"]]
    rows = [(one["group"], one["leader"], _place(one), one["state"], format_bytes(one["remote_bytes"])) for one in used]
    if rows:
        print_table((">Paxos group", ">leader", "location", "state", ">size"), rows)
    else:
        say("no messages are in object storage")
    _show_objects(document["objects"])
    if document["unlisted_objects"]:
        say(f"{document['unlisted_objects']} further objects are not listed")
    for problem in dict.fromkeys(filter(None, [one["problem"] for one in used])):
        say(f"problem: {printable(problem)}")


def _place(group: dict[str, Any]) -> str:
    moving = f", moving to {group['moving_to']}" if group["moving_to"] else ""
    return printable(group["location"] + moving)


def _show_objects(objects: list[dict[str, Any]]) -> None:
    if objects:
        rows = [(o["topic"], o["partition"], f"{o['first']} to {o['last']}", o["state"], o["name"]) for o in objects]
        print_table(("topic", ">partition", "offsets", "state", "object"), rows)
