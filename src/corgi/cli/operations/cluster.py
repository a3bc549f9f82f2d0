"""``corgi cluster``: creating a cluster, TLS, replica moves, the replication factor and the feature level."""

import shlex
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any
lazy import asyncio

from cyclopts import App, Parameter
lazy import msgspec

from corgi.base import levels
from corgi.base.cluster.address import KAFKA_PORT
from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, call, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.operations import cluster_gateway_keys, cluster_tls
from corgi.cli.operations.cluster_recover import recover
from corgi.cli.operations.cluster_settings import settings
from corgi.cli.operations.cluster_tls import FOLDER, ExtraHostsOption, ValidOption, validity
from corgi.cli.operations.feature_level import describe_level
from corgi.cli.output import OutputOption, print_json, print_table, report_done
from corgi.cli.terminal import format_bytes, format_duration, plural, say
from corgi.client.admin.health import linked_nodes, survey_level
from corgi.server import systemd
from corgi.server.layout import CONFIG_FOLDER, METRICS_PORT
lazy from corgi.client.admin.nodes import Plan
lazy from corgi.client.corgi import Corgi
lazy from corgi.client.messages import NodeDescription
lazy from corgi.client.transport.write_calls import write_call
lazy from corgi.gateway.sqs.keys import add_key
lazy from corgi.server.cluster_folder import ADMIN
lazy from corgi.server.example import new_cluster_id
lazy from corgi.server.machine_files import Site
lazy from corgi.server.provisioning import check_host, create_cluster, parse_machine

RISE_S = 10.0  # how long --raise waits for all Paxos groups
POLL_S = 0.05

app = App(
    name="cluster",
    help="Create or recover a cluster; manage settings, TLS, keys, replica moves, replication and the feature level.",
    help_epilogue="""Examples:

corgi cluster init --nodes a.example,b.example,c.example

corgi cluster plan --drain 2

corgi cluster replicas 3

corgi cluster groups 18

corgi cluster level --raise""",
    help_format="plaintext",
)
app.command(cluster_tls.app)
app.command(cluster_gateway_keys.app)
app.command(recover, help_epilogue="")
app.command(settings, help_epilogue="")


@app.command(help_epilogue="")
def init(
    *,
    nodes: str,
    folder: Annotated[Path, Parameter(name="--dir")] = FOLDER,
    kafka_port: int = KAFKA_PORT,
    metrics_port: int = METRICS_PORT,
    extra_hosts: ExtraHostsOption = (),
    valid: ValidOption = "365d",
    data: str = systemd.DATA,
    config_dir: str = CONFIG_FOLDER,
    program: str = systemd.COMMAND[0],
    output: OutputOption = "table",
) -> int:
    """Create the files of a new cluster that uses TLS and authentication.

    Writes a CA, a profile for the user admin, the gateways' key file, and a folder
    per machine with its configuration, certificate and systemd unit. No machine
    is contacted.

    Example: corgi cluster init --nodes a.example,b.example,c.example

    JSON: {"cluster", "nodes": [folder], "profile", "gateway_keys"}

    Parameters
    ----------
    nodes
        HOST[:PORT],… of the machines, as clients and the other machines reach them.
    folder
        The folder to create. It holds the CA's key: keep it private.
    kafka_port
        The port for Kafka clients; 0 disables it.
    metrics_port
        The port for metrics and health probes; 0 disables it.
    data
        The data folder on each machine.
    config_dir
        Where each machine's folder will be installed.
    program
        The path of the corgi command on the machines.
    """
    machines = [parse_machine(part, what="--nodes") for part in nodes.split(",") if part.strip()]
    if relative := [path for path in (data, config_dir, program) if not path.startswith("/")]:
        raise CorgiError("invalid-argument", f"the paths on the machines must be absolute, not {relative[0]!r}")
    site = Site(
        cluster=new_cluster_id(),
        servers=",".join(map(str, machines)),
        extra_hosts=tuple(check_host(host, what="--extra-host") for host in extra_hosts),
        data=data,
        config_folder=config_dir,
        program=program,
        kafka_port=kafka_port,
        metrics_port=metrics_port,
    )
    folders = create_cluster(folder, site, machines, validity(valid))
    key_file = folder / cluster_gateway_keys.FILE.name
    add_key(key_file)
    if output == "json":
        paths = {"nodes": list(map(str, folders)), "profile": str(folder / ADMIN), "gateway_keys": str(key_file)}
        print_json({"cluster": site.cluster, **paths})
        return Exit.OK
    print("\n".join(map(str, folders)))
    say(f"copy each folder to {config_dir} on its machine, and start its corgi.service")
    say(f"let root own these files, and the group {systemd.USER} only read them: the unit decides who runs the node")
    say(f"then administer the cluster with: export CORGI_PROFILE={shlex.quote(str(folder.absolute() / ADMIN))}")
    say(f"keep {folder / 'ca'} private and backed up: its key can create any identity in this cluster")
    say(f"for SQS access keys, give each gateway a copy of {key_file} with --gateway-keys")
    if len(machines) < 3:
        say("warning: a cluster of fewer than three machines does not survive the loss of one")
    return Exit.OK


@app.command(help_epilogue="")
def plan(
    *,
    drain: Annotated[tuple[int, ...], Parameter(negative=())] = (),
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Show each node's load, and the planned moves with their reason, size and duration.

    This command changes nothing. The reason for moving a replica is missing, drain,
    surplus, label or balance. For a leader it is drain, traffic, move or balance.

    Example: corgi cluster plan --drain 2

    JSON: {"replicas", "paused", "bytes", "bytes_per_s", "seconds", "moves":
    [{"group", "source", "target", "reason", "begun", "bytes", "why"}], "groups":
    [{"group", "nodes", "goal", "replicas", "traffic", "bytes"}], "transfers":
    [{"group", "source", "target", "reason", "why"}], "nodes": [{"node", "groups",
    "leads", "traffic", "bytes", "peak_traffic", "peak_bytes"}]}

    Parameters
    ----------
    drain
        Plan as if this node were being drained. Repeatable.
    """

    async def work() -> Plan:
        async with connected(cluster) as mq:
            await linked_nodes(mq)
            return await mq.nodes.plan(drain=drain)

    found = run(work())
    if output == "json":
        print_json(msgspec.to_builtins(found))
        return Exit.OK
    _print_loads(found)
    if found.moves:
        rows = [
            (
                m.group,
                m.source or "-",
                m.target or "-",
                m.reason,
                format_bytes(m.bytes),
                "moving" if m.begun else "waiting",
                m.why,
            )
            for m in found.moves
        ]
        print()
        print_table((">group", ">from", ">to", "reason", ">to copy", "state", "why"), rows)
    if found.transfers:
        print()
        transfers = [(one.group, one.source, one.target, one.reason, one.why) for one in found.transfers]
        print_table((">group", ">leader", ">next leader", "reason", "why"), transfers)
    say(_summary(found))
    if short := sum(len(group.goal) < group.replicas for group in found.groups):
        say(f"there are too few nodes to fully replicate {plural(short, 'Paxos group')}")
    if stuck := sum(bool({*drain} & {*group.goal}) for group in found.groups):
        say(f"{plural(stuck, 'Paxos group')} cannot be moved: the other nodes are unreachable or full")
    return Exit.OK


def _print_loads(found: Plan) -> None:
    rows = [
        (
            one.node,
            one.groups,
            one.leads,
            f"{format_bytes(one.traffic)}/s",
            f"{format_bytes(one.peak_traffic)}/s",
            format_bytes(one.bytes),
            format_bytes(one.peak_bytes),
        )
        for one in found.nodes
    ]
    print_table((">node", ">groups", ">leads", ">traffic", ">peak traffic", ">data", ">peak data"), rows)


def _summary(found: Plan) -> str:
    took = f"at least {format_duration(found.seconds)} at {format_bytes(found.bytes_per_s)}/s per node"
    summary = (
        f"{plural(len(found.moves), 'move')}, {format_bytes(found.bytes)}, {took}"
        if found.moves
        else "no moves are planned"
    )
    return f"{summary}; moves are paused: corgi cluster resume" if found.paused else summary


@app.command(help_epilogue="")
def replicas(count: int | None = None, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Show or set the replication factor: the number of nodes in each Paxos group.

    Example: corgi cluster replicas 3

    JSON: {"replicas"}

    Parameters
    ----------
    count
        1 to 8. Three replicas tolerate one failed node, five tolerate two.
    """

    @write_call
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
def groups(count: int | None = None, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Show or raise the number of Paxos groups, so that more nodes can lead writes.

    New topics and added partitions use the least loaded Paxos groups. Existing
    partitions stay where they are. Paxos groups cannot be removed.

    Example: corgi cluster groups 18

    JSON: {"groups"}

    Parameters
    ----------
    count
        The new total, without memory groups. Two per node are usually enough.
    """

    async def work() -> int:
        async with connected(cluster) as mq:
            if count is None:
                return await mq.nodes.groups()
            await linked_nodes(mq)
            await mq.nodes.set_groups(count)
            return count

    found = run(work())
    if output == "json":
        print_json({"groups": found})
        return Exit.OK
    print(found)
    if count is not None:
        say("existing partitions stay in their Paxos groups; new topics and added partitions use the least loaded ones")
    return Exit.OK


@app.command(help_epilogue="")
def pause(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Stop starting replica moves, including repairs of missing replicas.

    Moves in progress run to completion.

    Example: corgi cluster pause

    JSON: {"paused"}
    """
    return _set_paused(cluster, output, paused=True)


@app.command(help_epilogue="")
def resume(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Resume replica moves.

    Example: corgi cluster resume

    JSON: {"paused"}
    """
    return _set_paused(cluster, output, paused=False)


def _set_paused(cluster: str | None, output: str, *, paused: bool) -> int:
    call(cluster, lambda mq: mq.nodes.pause() if paused else mq.nodes.resume())
    text = "moves are paused; to continue: corgi cluster resume" if paused else "moves resumed"
    report_done(output, {"paused": paused}, text)
    return Exit.OK


@app.command(help_epilogue="")
def level(
    *,
    raise_: Annotated[bool, Parameter(name="--raise", negative=())] = False,
    gone: Annotated[tuple[int, ...], Parameter(negative=())] = (),
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Show or raise the feature level of the cluster.

    A release can add a feature level. The cluster activates it one day after the
    last node was upgraded. Until then, any node can be rolled back to the
    previous release.

    Example: corgi cluster level --raise

    JSON: {"level", "known", "rises_in_s", "awaited": [node], "nodes": [{"node",
    "software", "known", "noted"}]}. rises_in_s is null if no time is scheduled.

    Parameters
    ----------
    raise_
        Activate the newest level now. Nodes cannot be rolled back afterwards.
    gone
        With --raise: do not wait for this permanently lost node. Repeatable.
    """
    if gone and not raise_:
        raise CorgiError("invalid-argument", "--gone requires --raise", hint="add --raise")

    @write_call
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
        print_table((">node", "software", ">supported level", ">recorded level"), rows)
        say(describe_level(document))
    return Exit.OK


async def _raise(mq: Corgi, nodes: Sequence[NodeDescription], gone: tuple[int, ...]) -> None:
    """Raise the level and wait up to RISE_S for all Paxos groups to apply it."""
    unknown = set(gone) - {node.node for node in nodes}
    if unknown:
        raise CorgiError("invalid-argument", f"node {min(unknown)} is not a member of this cluster")
    known = [(reply.counters.get("feature_level_known", levels.SERVED), reply) for reply in await mq.status()]
    newest = max([level for level, _ in known], default=levels.SERVED)
    old = [reply for level, reply in known if level < newest]
    if old:
        message = f"node {old[0].node} runs {old[0].software}, which does not support feature level {levels.NEWEST}"
        raise CorgiError("unsupported-version", message, hint="upgrade every node first; see: corgi cluster level")
    wanted = await mq.raise_level(gone)
    deadline = time.monotonic() + RISE_S
    while time.monotonic() < deadline:
        if survey_level(nodes, await mq.status())["level"] >= wanted:
            return
        await asyncio.sleep(POLL_S)
