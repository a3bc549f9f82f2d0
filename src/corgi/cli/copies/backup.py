"""``corgi backup``: take, list, verify, prune and restore backups."""

import contextlib
import os
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

from cyclopts import App, Parameter

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId
from corgi.cli.connection import ClusterOption, call, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table, report_done
from corgi.cli.progress import progress_bar
from corgi.cli.terminal import format_bytes, plural, printable, say
lazy from corgi.base.cluster.incarnation import Start
lazy from corgi.base.ids import NodeId
lazy from corgi.server.backup.archive import Archive
lazy from corgi.server.backup.layout import Manifest
lazy from corgi.server.backup.restore import restore as restore_folder
lazy from corgi.server.backup.restore import restoring
lazy from corgi.server.backup.source import resume_restored
lazy from corgi.server.backup.stores import open_store
lazy from corgi.server.backup.upload import Progress, Upload
lazy from corgi.server.config import ServerConfig, load
lazy from corgi.server.runtime.folder import holds_node
lazy from corgi.wire.backup_messages import PAUSE_MS_MAX

Location = Annotated[str, Parameter(help="A folder, or BUCKET/PREFIX after s3://, gs:// or az://.")]
_ENDPOINT_HELP = "The URL of an S3-compatible server. Default: AWS_ENDPOINT_URL_S3, AWS_ENDPOINT_URL, then AWS."
Endpoint = Annotated[str, Parameter(show_default=False, help=_ENDPOINT_HELP)]
BackupId = Annotated[str | None, Parameter(name="--id", help="A backup from corgi backup list. Default: the newest.")]

app = App(
    name="backup",
    help="Take, list, verify, prune and restore backups.",
    help_epilogue="""Examples:

corgi backup s3://bucket/corgi

corgi backup verify /mnt/backups/corgi

corgi backup restore s3://bucket/corgi --config node-1.toml""",
    help_format="plaintext",
)


@app.default
def take(
    location: Location,
    /,
    *,
    full: Annotated[bool, Parameter(negative=())] = False,
    no_verify: Annotated[bool, Parameter(negative=())] = False,
    allow_incomplete: Annotated[bool, Parameter(negative=())] = False,
    max_pause: int = 80,
    endpoint: Endpoint = "",
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Back up a running cluster. Only the data that the location lacks is uploaded.

    JSON: {"id", "time_ms", "cluster", "bytes", "uploaded_bytes", "lost_values", "complete", "omitted_objects",
    "paused_ms", "cuts", "damaged"}

    Parameters
    ----------
    full
        Upload everything, without reusing earlier backups.
    no_verify
        Reuse stored data without downloading it to check its checksums. Run corgi backup verify regularly instead.
    allow_incomplete
        Omit old messages that cannot be read from object storage, and the schedules of unavailable memory topics,
        instead of failing. The backup is marked as incomplete, and never displaces a complete one.
    max_pause
        The longest pause of writes in milliseconds, up to 5,000. Raise it for clusters that span regions.
    """
    if not 1 <= max_pause <= PAUSE_MS_MAX:
        raise CorgiError("invalid-argument", f"--max-pause must be 1 to {PAUSE_MS_MAX} milliseconds, not {max_pause}")
    if location.isalpha() and not Path(location).is_dir():
        raise CorgiError(
            "invalid-argument", f"unknown command {location!r}", hint=f"for a new folder, use ./{location}"
        )
    store = open_store(location, endpoint=endpoint)

    async def work() -> tuple[Manifest, Progress]:
        async with connected(cluster) as mq:
            in_memory = [one for one in await mq.topics.list() if one.config.get("durability") == "memory"]
            _warn_of_memory_topics("messages", [one.name for one in in_memory])
            with progress_bar("backing up") as show:

                def report(now: Progress) -> None:
                    show(now.copied, now.values, format_bytes(now.uploaded_bytes))

                upload = Upload(
                    mq._shell,
                    store,
                    full=full,
                    verify=not no_verify,
                    allow_incomplete=allow_incomplete,
                    memory={GroupId(part.group) for one in in_memory for part in one.partitions},
                    pause_ms=max_pause,
                    report=report,
                )
                manifest = await upload.run()
            omitted = set(manifest.omitted_memory_groups)
            names = [one.name for one in in_memory if any(part.group in omitted for part in one.partitions)]
            _warn_of_memory_topics("schedules and consumer group controls", names)
            return manifest, upload.progress

    manifest, progress = run(work(), until_terminated=True)
    _warn_of_lost(manifest)
    if manifest.unavailable and not allow_incomplete:
        what = f"the backup {manifest.id} is stored, but incomplete, because a memory topic was unavailable"
        hint = "see: corgi status; on a slow cluster, raise --max-pause; to accept this, add --allow-incomplete"
        raise CorgiError("backup-incomplete", what, hint=hint)
    for problem in progress.damaged.values():
        say(f"warning: {problem}; this backup does not need it, but earlier backups that do are damaged")
    if output == "json":
        details = {"paused_ms": round(progress.paused_ms, 1), "cuts": progress.cuts}
        print_json(_document(manifest) | details | {"damaged": sorted(progress.damaged)})
    else:
        print(manifest.id)
        sizes = f"{format_bytes(manifest.size)}, of which {format_bytes(manifest.uploaded)} was uploaded"
        say(f"backed up {sizes}; writes paused for {progress.paused_ms:.0f} ms")
    return Exit.OK


@app.command(name="list", help_epilogue="")
def list_(location: Location, /, *, endpoint: Endpoint = "", output: OutputOption = "table") -> int:
    """List the backups, oldest first.

    Example: corgi backup list s3://bucket/corgi

    JSON: {"backups": [{"id", "time_ms", "cluster", "bytes", "uploaded_bytes", "lost_values", "complete",
    "omitted_objects"}], "unreadable"}
    """
    backups, unreadable = _archive(location, endpoint).listing()
    for error in unreadable.values():
        say(f"warning: {printable(error.message)}")
    if output == "json":
        print_json({"backups": [_document(one) for one in backups], "unreadable": list(unreadable)})
    elif backups:
        print_table(("id", "time", "cluster", ">size", ">uploaded", "state"), [_row(one) for one in backups])
    else:
        say(f"{location} has no backups")
    return Exit.OK


@app.command(help_epilogue="")
def verify(
    location: Location, /, *, backup_id: BackupId = None, endpoint: Endpoint = "", output: OutputOption = "table"
) -> int:
    """Download a backup and check that it is complete and intact. Exits with 1 if it is not.

    Example: corgi backup verify s3://bucket/corgi

    JSON: {"id", "ok", "problems", "complete", "omitted_objects"}
    """
    archive = _archive(location, endpoint)
    manifest = archive.select(backup_id)
    with _reading(archive, manifest, "verifying") as reader:
        problems = reader.verify(manifest)
    _warn_of_lost(manifest)
    if output == "json":
        ok = manifest.complete and not problems
        print_json({"id": manifest.id, "ok": ok, "problems": problems} | _completeness(manifest))
    if problems:
        raise CorgiError("backup-damaged", f"the backup {manifest.id} is damaged: {'; '.join(problems)}")
    if not manifest.complete:
        raise CorgiError("backup-incomplete", f"the backup {manifest.id} is incomplete; the data that it has is intact")
    if output != "json":
        print(f"the backup {manifest.id} is intact ({format_bytes(manifest.size)})")
    return Exit.OK


@app.command(help_epilogue="")
def prune(
    location: Location,
    /,
    *,
    keep: int,
    accept_loss: Annotated[bool, Parameter(negative=())] = False,
    endpoint: Endpoint = "",
    output: OutputOption = "table",
) -> int:
    """Delete old backups, and the data that only they need.

    It first downloads and verifies the backups that stay, and deletes nothing if the newest complete one is damaged.

    Example: corgi backup prune s3://bucket/corgi --keep 14

    JSON: {"deleted", "freed_bytes"}

    Parameters
    ----------
    keep
        How many of each cluster's newest backups to keep; at least 1. Newer backups that are incomplete or damaged do
        not displace a complete one.
    accept_loss
        Also delete the last backup that has messages which the cluster has lost since.
    """
    if keep < 1:
        raise CorgiError("invalid-argument", f"--keep must be at least 1, not {keep}")
    deleted, freed = _archive(location, endpoint).prune(keep, accept_loss=accept_loss)
    text = f"deleted {plural(len(deleted), 'backup')}, which freed {format_bytes(freed)}"
    report_done(output, {"deleted": [one.id for one in deleted], "freed_bytes": freed}, text)
    return Exit.OK


@app.command(help_epilogue="")
def restore(
    location: Location,
    /,
    *,
    config: Path | None = None,
    if_empty: Annotated[bool, Parameter(negative=())] = False,
    replace: Annotated[bool, Parameter(negative=())] = False,
    backup_id: BackupId = None,
    endpoint: Endpoint = "",
    output: OutputOption = "table",
) -> int:
    """Fill the data folder of one node of a new cluster from a backup.

    Run it for every node in members, with the same backup, before starting any of them. After a failure, the folder
    keeps its old data; if it had none, the node refuses to start until a restore succeeds. An incomplete backup is
    restored only if --id names it.

    Example: corgi backup restore s3://bucket/corgi --config node-1.toml

    JSON: {"id", "node", "cluster", "dir", "replaced", "complete", "omitted_objects"}

    Parameters
    ----------
    config
        The node's configuration, with a new cluster_id. CORGI_* variables apply as for corgi server.
    if_empty
        Do nothing if the data folder already holds a node. For a command that runs at every start: the node
        then serves the backup only if all members have restored it, and otherwise rejoins their cluster.
    replace
        Replace the stopped node in the data folder. Its data moves to a subfolder once the backup is verified.
    """
    if if_empty and replace:
        raise CorgiError("invalid-argument", "--if-empty and --replace cannot be combined")
    settings, _ = load(config, os.environ)
    path, node = Path(settings.data), NodeId(settings.node)
    if if_empty and holds_node(path):
        say(f"{settings.data} already holds a node; nothing was restored")
        return Exit.OK
    founders = [NodeId(member.node) for member in settings.everyone]
    cluster = bytes.fromhex(settings.cluster_id) or os.urandom(16)
    start: Start = "if-empty" if if_empty else "bootstrap"
    with restoring(path, replace=replace):
        if "://" not in location and Path(location).resolve().is_relative_to(path.resolve()):
            what = f"the backups in {location} are inside the data folder {path}"
            raise CorgiError("invalid-argument", what, hint="move them out of it")
        archive = _archive(location, endpoint)
        manifest = _select(archive, backup_id, settings)
        with _reading(archive, manifest, "restoring") as reader:
            aside = restore_folder(
                reader,
                manifest,
                path,
                cluster=cluster,
                node=node,
                founders=founders,
                start=start,
                object_store=open_store(settings.object_store) if settings.object_store else None,
            )
    _warn_of_lost(manifest)
    if output == "json":
        document = {"id": manifest.id, "node": node, "cluster": cluster.hex(), "dir": settings.data}
        print_json(document | {"replaced": aside and str(aside)} | _completeness(manifest))
    else:
        say(f"restored the backup {manifest.id} of {_time(manifest)} into {settings.data}")
        if aside is not None:
            say(f"the old data is in {aside}; keep it until corgi node safe-to-delete accepts it")
        say("next: restore the other nodes, start all of them without --bootstrap, and run: corgi backup resume")
        say("the backup's tokens and passwords wait until an administrator checks them, and runs: corgi token confirm")
    return Exit.OK


@app.command(help_epilogue="")
def resume(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Resume retention, compaction, queue limits, timers, schedules and uploads, which a restore pauses.

    Messages that are past their retention are then deleted, and overdue timers fire.

    Example: corgi backup resume

    JSON: {"resumed"}
    """
    call(cluster, lambda mq: resume_restored(mq._shell))
    report_done(output, {"resumed": True}, "retention, timers and uploads are running")
    return Exit.OK


def _archive(location: str, endpoint: str) -> Archive:
    store = open_store(location, endpoint=endpoint)
    if not store.exists():
        hint = "check its spelling; only taking a backup creates a location"
        raise CorgiError("unknown-backup", f"the backup location {location} does not exist", hint=hint)
    return Archive(store)


def _select(archive: Archive, backup_id: str | None, settings: ServerConfig) -> Manifest:
    """Return the backup to restore, after checking that it suits the node's configuration."""
    manifest = archive.select(backup_id)
    if backup_id is None and not manifest.complete:
        say(f"warning: skipping the newest backup, {manifest.id}, because it is incomplete; --id selects it")
        manifest = archive.newest_complete(manifest.cluster)
    clustered = len(settings.everyone) > 1
    if clustered and backup_id is None and len(archive.listing().backups) > 1:
        what = f"{archive.store.location} has several backups, and all nodes must be restored from the same one"
        raise CorgiError("invalid-argument", what, hint=f"for the newest, add --id {manifest.id} on every node")
    if clustered and not settings.cluster_id:
        hint = f'set cluster_id = "{os.urandom(16).hex()}" (or 32 other random hex digits) on all nodes'
        raise CorgiError("invalid-configuration", "a restored cluster needs a new cluster_id", hint=hint)
    for key in ("groups", "memory_groups"):
        if getattr(settings, key) not in (None, getattr(manifest, key)):
            what = f"{key} = {getattr(settings, key)}: the backup has {getattr(manifest, key)}"
            raise CorgiError("invalid-configuration", what, hint="remove the key")
    return manifest


@contextlib.contextmanager
def _reading(archive: Archive, manifest: Manifest, title: str) -> Iterator[Archive]:
    """Yield a reader of the archive that shows its progress through one backup."""
    read = 0

    def advance(size: int) -> None:
        nonlocal read
        read += size
        show(read, manifest.size, format_bytes(read))

    with progress_bar(title) as show:
        yield Archive(archive.store, advance)


def _document(manifest: Manifest) -> dict[str, Any]:
    return {
        "id": manifest.id,
        "time_ms": manifest.time_ms,
        "cluster": manifest.cluster,
        "bytes": manifest.size,
        "uploaded_bytes": manifest.uploaded,
        "lost_values": sum(len(part.lost) for part in manifest.parts),
        **_completeness(manifest),
    }


def _completeness(manifest: Manifest) -> dict[str, Any]:
    return {"complete": manifest.complete, "omitted_objects": manifest.omitted_objects}


def _row(manifest: Manifest) -> tuple[str, ...]:
    sizes = (format_bytes(manifest.size), format_bytes(manifest.uploaded))
    return manifest.id, _time(manifest), manifest.cluster, *sizes, "complete" if manifest.complete else "incomplete"


def _time(manifest: Manifest) -> str:
    return datetime.fromtimestamp(manifest.time_ms // 1000, UTC).astimezone().isoformat(" ")


def _warn_of_memory_topics(lacking: str, names: list[str]) -> None:
    if names:
        say(f"warning: the backup lacks the {lacking} of {plural(len(names), 'memory topic')}, such as {names[0]}")


def _warn_of_lost(manifest: Manifest) -> None:
    if manifest.unavailable:
        say("warning: the backup is incomplete: it lacks the schedules and controls of an unavailable memory topic")
    omitted = manifest.omitted_objects
    if omitted:
        say(f"warning: the backup is incomplete: it lacks {plural(omitted, 'object')} of old messages")
    if lost := sum(len(part.lost) for part in manifest.parts) - omitted:
        what = plural(lost, "log record")
        say(f"warning: the backup lacks {what} that the cluster had lost on every replica, or declared lost")
