"""``corgi group delete --idle-for``: delete the consumer groups that are no longer used."""

from collections.abc import Iterable
lazy import asyncio

from corgi.base.errors import CorgiError, write_error
from corgi.cli.connection import call
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.terminal import format_duration, is_declined, plural, say
lazy from corgi.client.corgi import Corgi

DELETIONS_AT_ONCE = 16
LIST_TIMEOUT = "60s"


def delete(idle_for: str, cluster: str | None, output: OutputOption, *, dry_run: bool, yes: bool) -> int:
    """List the idle groups, ask for confirmation, and delete those of them that are still idle."""
    idle = call(cluster, lambda mq: mq.groups.idle(idle_for, timeout=LIST_TIMEOUT))
    if output != "json" and idle:
        print_table(("group", "idle for"), [(name, format_duration(ms / 1000)) for name, ms in idle.items()])
    deleted: list[str] = []
    if idle and not dry_run:
        if not yes and is_declined(f"delete {plural(len(idle), 'consumer group')} with all committed offsets?"):
            say("nothing was deleted")
            return Exit.FAILURE
        deleted = call(cluster, lambda mq: _delete_all(mq, idle, idle_for))
    if output == "json":
        print_json({"idle": [{"group": name, "idle_ms": ms} for name, ms in idle.items()], "deleted": deleted})
    elif dry_run:
        say(f"would delete {plural(len(idle), 'consumer group')}")
    else:
        say(f"deleted {plural(len(deleted), 'consumer group')}")
    return Exit.OK


async def _delete_all(mq: Corgi, names: Iterable[str], idle_for: str) -> list[str]:
    """Return the groups that were deleted. The first error stops further deletions, and is raised."""
    left = iter(names)
    deleted: list[str] = []
    failures: list[CorgiError] = []

    async def delete_some() -> None:
        while not failures and (name := next(left, None)) is not None:
            try:
                await mq.groups.delete(name, if_idle_for=idle_for)
                deleted.append(name)
            except CorgiError as error:
                if error.code not in ("group-not-empty", "transaction-in-progress", "unknown-group"):
                    failures.append(error)

    await asyncio.gather(*[delete_some() for _ in range(DELETIONS_AT_ONCE)])
    if failures:
        say(f"deleted {plural(len(deleted), 'consumer group')} before this error; run the command again to continue")
        raise write_error(failures[0], in_doubt=bool(deleted) or any(one.in_doubt for one in failures))
    return sorted(deleted)
