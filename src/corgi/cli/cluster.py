"""``corgi cluster``: what concerns all nodes together: replicas, their moves, and the feature level."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any

from cyclopts import App, Parameter

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.cli.common import ClusterOption, connected, run
from corgi.cli.exits import Exit
from corgi.cli.feature_level import describe_level, survey_level
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.status import linked_nodes
from corgi.cli.words import counted, lasted, say, sized

if TYPE_CHECKING:
    from corgi.client.corgi import Corgi
    from corgi.client.messages import NodeDescription
    from corgi.client.nodes import Plan

RISE_S = 10.0  # for all groups to rise
POLL_S = 0.05

app = App(
    name="cluster",
    help="Plan and pause moves, set replicas, raise the feature level.",
    help_epilogue="""Examples:

corgi cluster plan --drain 2

corgi cluster replicas 3

corgi cluster level --raise""",
    help_format="plaintext",
)


@app.command(help_epilogue="")
def plan(
    *,
    drain: Annotated[tuple[int, ...], Parameter(negative=())] = (),
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Show what is to move, why, how many bytes, and how long it takes.

    It changes nothing. Reasons: missing, drain, surplus, label, balance.

    Example: corgi cluster plan --drain 2

    JSON: {"replicas", "paused", "bytes", "bytes_per_s", "seconds", "moves":
    [{"group", "source", "target", "reason", "begun", "bytes"}], "groups":
    [{"group", "nodes", "goal", "replicas"}]}

    Args:
        drain: As if this node were drained; may be repeated.
    """
    import msgspec

    async def work() -> Plan:
        async with connected(cluster) as mq:
            await linked_nodes(mq)
            return await mq.nodes.plan(drain=drain)

    found = run(work())
    if output == "json":
        print_json(msgspec.to_builtins(found))
        return Exit.OK
    if found.moves:
        rows = [
            (m.group, m.source or "-", m.target or "-", m.reason, sized(m.bytes), "moves" if m.begun else "waits")
            for m in found.moves
        ]
        print_table((">group", ">from", ">to", "why", ">to copy", "state"), rows)
    say(_summary(found))
    if short := sum(len(group.goal) < group.replicas for group in found.groups):
        say(f"there are too few nodes for all replicas of {counted(short, 'group')}")
    if stuck := sum(bool({*drain} & {*group.goal}) for group in found.groups):
        say(f"{counted(stuck, 'group')} could not leave: the other nodes are away or full")
    return Exit.OK


def _summary(found: Plan) -> str:
    took = f"at least {lasted(found.seconds)} at {sized(found.bytes_per_s)}/s a node"
    what = f"{counted(len(found.moves), 'move')}, {sized(found.bytes)}, {took}" if found.moves else "nothing is to move"
    return f"{what}; moves are paused: corgi cluster resume" if found.paused else what


@app.command(help_epilogue="")
def replicas(count: int | None = None, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Show or set on how many nodes each Paxos group lies.

    Example: corgi cluster replicas 3

    JSON: {"replicas"}

    Args:
        count: 1 to 8. With 3 one node may be away, with 5 two.
    """

    async def work() -> Plan:
        async with connected(cluster) as mq:
            if count is not None:
                await mq.nodes.set_replicas(count)
                await linked_nodes(mq)
            return await mq.nodes.plan()

    found = run(work())
    if output == "json":
        print_json({"replicas": found.replicas})
        return Exit.OK
    print(found.replicas)
    if count is not None:
        say(_summary(found))
    return Exit.OK


@app.command(help_epilogue="")
def pause(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Have no further move begin, not even for a missing replica.

    Moves that have begun are finished.

    Example: corgi cluster pause

    JSON: {"paused"}
    """
    return _set_paused(cluster, output, paused=True)


@app.command(help_epilogue="")
def resume(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Have moves go on.

    Example: corgi cluster resume

    JSON: {"paused"}
    """
    return _set_paused(cluster, output, paused=False)


def _set_paused(cluster: str | None, output: str, *, paused: bool) -> int:
    async def work() -> None:
        async with connected(cluster) as mq:
            await (mq.nodes.pause() if paused else mq.nodes.resume())

    run(work())
    if output == "json":
        print_json({"paused": paused})
    else:
        say("no further move begins until: corgi cluster resume" if paused else "moves go on")
    return Exit.OK


@app.command(help_epilogue="")
def level(
    *,
    raise_: Annotated[bool, Parameter(name="--raise", negative=())] = False,
    gone: Annotated[tuple[int, ...], Parameter(negative=())] = (),
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Show which feature level the cluster uses, and what it waits for.

    A new release brings a level. The cluster uses it a day after the last node
    was upgraded; until then each node can go back to the release before.

    Example: corgi cluster level --raise

    JSON: {"level", "known", "rises_in_s", "awaited": [node], "nodes": [{"node",
    "software", "known", "noted"}]}; rises_in_s is null unless it is known.

    Args:
        raise_: Use the newest level now; no node can go back from then on.
        gone: A node that never comes back, and is not waited for; may be repeated.
    """
    if gone and not raise_:
        raise CorgiError("invalid-argument", "--gone says for whom --raise does not wait", hint="add --raise")

    async def work() -> dict[str, Any]:
        async with connected(cluster) as mq:
            nodes = await linked_nodes(mq)
            if raise_:
                await _raise(mq, nodes, gone)
            return survey_level(nodes, await mq.status())

    document = run(work())
    if output == "json":
        print_json(document)
    else:
        rows = [(n["node"], n["software"] or "-", n["known"] or "-", n["noted"] or "-") for n in document["nodes"]]
        print_table((">node", "software", ">knows level", ">has noted"), rows)
        say(describe_level(document))
    return Exit.OK


async def _raise(mq: Corgi, nodes: Sequence[NodeDescription], gone: tuple[int, ...]) -> None:
    """Returns when all groups have risen, or have had the time for it."""
    import asyncio

    strangers = set(gone) - {node.node for node in nodes}
    if strangers:
        raise CorgiError("invalid-argument", f"node {min(strangers)} is no member of this cluster")
    old = [reply for reply in await mq.status() if not reply.counters.get("feature_level_known")]
    if old:
        what = f"node {old[0].node} runs {old[0].software}, which does not know feature level {levels.NEWEST}"
        raise CorgiError("unsupported-version", what, hint="upgrade every node first; see: corgi cluster level")
    wanted = await mq.raise_level(gone)
    deadline = time.monotonic() + RISE_S
    while time.monotonic() < deadline:
        if survey_level(nodes, await mq.status())["level"] >= wanted:
            return
        await asyncio.sleep(POLL_S)
