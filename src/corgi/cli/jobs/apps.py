"""``corgi app``: compare the cluster with an app's declarations, and store them."""

from collections.abc import Sequence
from datetime import UTC, datetime

from cyclopts import App

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.terminal import say
lazy from corgi.cli.jobs.app_patches import Patch, patches_of
lazy from corgi.client.app.app import App as CorgiApp
lazy from corgi.client.app.declarations import Difference, differences_of, override, resolve_all
lazy from corgi.client.worker.command import check_path
lazy from corgi.client.worker.loading import find

FIELDS = ("topic", "subject", "state", "stored", "declared", "command")

app = App(
    name="app",
    help="Compare the cluster with the functions of an app, and store their declarations.",
    help_epilogue="""Examples:

corgi app check shop.jobs:app

corgi app apply shop.jobs:app""",
    help_format="plaintext",
)


@app.command(help_epilogue="")
def check(path: str, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Show the topics, limits and schedules that are missing, different, or no longer declared.

    It also says whether open flows need the old path of each patch.

    Example: corgi app check shop.jobs:app

    JSON: {"differences": [{"topic", "subject", "state", "stored", "declared", "command"}], "patches": [{"topic",
    "name", "old", "undecided", "undecided_since_ms", "in_code"}]}

    Parameters
    ----------
    path
        The app, as MODULE:NAME. The module is in the current folder, or installed.
    """
    differences, patches = run(_check(_load(path), cluster))
    if output == "json":
        print_json({"differences": _documents(differences), "patches": [one._asdict() for one in patches]})
        return Exit.OK
    _print(differences)
    for one in patches:
        needed = f"keep its old path; open flows that take it: {one.old}, that may: {one.undecided}"
        if one.undecided_since_ms is not None:
            began = datetime.fromtimestamp(one.undecided_since_ms // 1000, UTC).isoformat()
            needed += f" (none of those, if the last worker without the patch had stopped by {began})"
        verdict = needed if one.old or one.undecided else "no open flow needs its old path"
        say(f"the patch {one.name!r} of {one.topic}: {verdict}")
    return Exit.OK


@app.command(help_epilogue="")
def apply(path: str, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Create the topics of an app's functions, and store their limits and schedules. It deletes nothing.

    Unlike a worker, it also replaces an operator's values. Later deploys then change those values again.

    Example: corgi app apply shop.jobs:app

    JSON: {"applied": [{"topic", "subject", "state", "stored", "declared", "command"}], "differences": [...]}

    Parameters
    ----------
    path
        The app, as MODULE:NAME. The module is in the current folder, or installed.
    """
    applied, differences = run(_apply(_load(path), cluster))
    if output == "json":
        print_json({"applied": _documents(applied), "differences": _documents(differences)})
        return Exit.OK
    for one in applied:
        say(f"stored the {one.subject} of {one.topic}: {one.declared}" + (f" (was {one.stored})" if one.stored else ""))
    _print(differences)
    return Exit.OK


def _load(path: str) -> CorgiApp:
    check_path(path)
    found = find(path)
    if not isinstance(found, CorgiApp):
        raise CorgiError("invalid-argument", f"{path} is not a corgi.App", hint="write MODULE:NAME, as shop.jobs:app")
    return found


async def _check(found: CorgiApp, cluster: str | None) -> tuple[list[Difference], list[Patch]]:
    declarations = [function._declaration for function in found.functions.values()]
    async with connected(cluster) if cluster or found._connection is None else found._connection as mq:
        return await differences_of(mq, declarations, app=found.name), await patches_of(mq, found)


async def _apply(found: CorgiApp, cluster: str | None) -> tuple[list[Difference], list[Difference]]:
    """Return the differences that were resolved, and the others."""
    declarations = [function._declaration for function in found.functions.values()]
    async with connected(cluster) if cluster or found._connection is None else found._connection as mq:
        differences = await differences_of(mq, declarations, app=found.name)
        applied = [one for one in differences if one.resolve is not None]
        await resolve_all(applied)
        await override(mq, declarations)
    return applied, [one for one in differences if one.resolve is None]


def _documents(differences: Sequence[Difference]) -> list[dict[str, str]]:
    return [{name: getattr(one, name) for name in FIELDS} for one in differences]


def _print(differences: Sequence[Difference]) -> None:
    if not differences:
        say("the cluster has what the app declares, and nothing is left behind")
        return
    print_table(FIELDS[:-1], [[getattr(one, name) or "-" for name in FIELDS[:-1]] for one in differences])
    for one in differences:
        if one.state == "left":
            say(f"to remove the {one.subject} of {one.topic}: {one.command}")
    if any(one.resolve is not None for one in differences):
        say("to store what the app declares: corgi app apply MODULE:NAME")
