"""``corgi node``: the nodes of a cluster: which there are, letting one in, and having one leave."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

from cyclopts import App, Parameter

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.terminal import say

if TYPE_CHECKING:
    from corgi.client.nodes import ClusterNode

POLL_S = 0.2

app = App(
    name="node",
    help="List, invite, drain, remove and replace the nodes of a cluster.",
    help_epilogue="""Examples:

corgi node ls

corgi node invite        (prints the word that lets a new machine in)

corgi node drain 2 && corgi node remove 2""",
    help_format="plaintext",
)


@app.command(help_epilogue="")
def ls(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """List the nodes, and what lies on them.

    Example: corgi node ls

    JSON, a list: {"node", "address", "label", "connected", "leaving", "groups",
    "leads", "coming", "going"}; the last four count Paxos groups.
    """

    async def work() -> tuple[ClusterNode, ...]:
        async with connected(cluster) as mq:
            return await mq.nodes.list()

    nodes = run(work())
    if output == "json":
        print_json([{name: getattr(one, name) for name in one.__struct_fields__} for one in nodes])
        return Exit.OK
    print_table(
        ("node", "address", "label", "state", "groups", "leads", "moving"),
        [(one.node, one.address, one.label, _state(one), one.groups, one.leads, _moving(one)) for one in nodes],
    )
    return Exit.OK


def _state(node: ClusterNode) -> str:
    leaving = "leaving" if node.coming or node.groups else "has left"
    return ", ".join(filter(None, ["" if node.connected else "away", leaving if node.leaving else ""])) or "ok"


def _moving(node: ClusterNode) -> str:
    return " ".join([f"+{node.coming}"] * bool(node.coming) + [f"-{node.going}"] * bool(node.going))


@app.command(help_epilogue="")
def invite(*, count: int = 1, valid: str = "1h", cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Print a word that lets new nodes in.

    Example: corgi node invite

    On the new machine, which gets its id and its share by itself:

    corgi server --join HOST:PORT --word WORD --listen HOST:PORT --data FOLDER

    JSON: {"word"}

    Parameters
    ----------
    count
        How many nodes it lets in; corgi server --processes 4 is four.
    valid
        For how long the word may be used, as 30m or 2d; 30 days at most.
    """

    async def work() -> str:
        async with connected(cluster) as mq:
            return await mq.nodes.invite(valid=valid, count=count)

    return _print_word(run(work()), output)


@app.command(help_epilogue="")
def replace(node: int, /, *, valid: str = "1h", cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Print a word that lets a new node in, in the place of another one.

    When the new one has joined, the old one is drained and removed, whether it
    runs or not. The new one has its label, unless it names another.

    Example: corgi node replace 2

    JSON: {"word"}

    Parameters
    ----------
    node
        The id of the old one, as corgi node ls shows it.
    valid
        For how long the word may be used, as 30m or 2d; 30 days at most.
    """

    async def work() -> str:
        async with connected(cluster) as mq:
            return await mq.nodes.replace(node, valid=valid)

    return _print_word(run(work()), output)


def _print_word(word: str, output: str) -> int:
    if output == "json":
        print_json({"word": word})
    else:
        print(word)
    return Exit.OK


@app.command(help_epilogue="")
def drain(
    node: int,
    /,
    *,
    stay: Annotated[bool, Parameter(negative=())] = False,
    force: Annotated[bool, Parameter(negative=())] = False,
    timeout: str = "10m",
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Move everything from a node to others, and wait until nothing lies on it.

    Example: corgi node drain 2

    JSON: {"node", "groups"}

    Parameters
    ----------
    node
        Its id, as corgi node ls shows it.
    stay
        The other way round: it is to hold its share again.
    force
        Also if fewer nodes are left than replicas are wanted.
    timeout
        How long to wait; the nodes go on by themselves.
    """
    from corgi.client.arguments import seconds

    until = time.monotonic() + seconds(timeout, "timeout")

    async def work() -> int:
        import asyncio

        async with connected(cluster) as mq:
            await mq.nodes.drain(node, stay=stay, force=force)
            if not stay and (await mq.nodes.plan()).paused:
                say("moves are paused; this waits for: corgi cluster resume")
            while True:
                found = next((one for one in await mq.nodes.list() if one.node == node), None)
                if found is None or stay or not found.groups:
                    return found.groups if found is not None else 0
                if time.monotonic() > until:
                    what = f"{found.groups} groups still lie on node {node}; they go on moving"
                    raise CorgiError("timeout", what, hint="see: corgi cluster plan")
                await asyncio.sleep(POLL_S)

    left = run(work())
    if output == "json":
        print_json({"node": node, "groups": left})
    elif stay:
        say(f"node {node} gets its share again")
    else:
        say(f"nothing lies on node {node} any more; it may be removed: corgi node remove {node}")
    return Exit.OK


@app.command(help_epilogue="")
def remove(
    node: int,
    /,
    *,
    force: Annotated[bool, Parameter(negative=())] = False,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Forget a node on which nothing lies. Its id is never given again.

    Example: corgi node remove 2

    JSON: {"removed"}

    Parameters
    ----------
    node
        Its id, as corgi node ls shows it.
    force
        Also if messages wait in its spool.
    """

    async def work() -> int | None:
        async with connected(cluster) as mq:
            return await mq.nodes.remove(node, force=force)

    spooled = run(work())
    if spooled != 0:
        what = "did not answer, and may have" if spooled is None else "has"
        say(f"node {node} {what} spooled messages: copy spool/ from its data folder to that of a stopped node")
    if output == "json":
        print_json({"removed": node})
    else:
        say(f"node {node} is no longer a part of the cluster")
    return Exit.OK
