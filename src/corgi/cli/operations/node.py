"""``corgi node``: list, add, drain, remove and replace nodes."""

import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Annotated
lazy import asyncio

from cyclopts import App, Parameter

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, call, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.operations.cluster_tls import FOLDER, CaOption, node_addresses, open_cluster_folder
from corgi.cli.output import OutputOption, print_json, print_table, print_value, report_done
from corgi.cli.terminal import printable, say
from corgi.server.layout import CONFIG_FILE, CONFIG_FOLDER, UNIT_FILE
lazy from corgi.client.admin.nodes import ClusterNode
lazy from corgi.client.admin.stop_check import StopCheck
lazy from corgi.client.arguments import seconds
lazy from corgi.client.corgi import Corgi
lazy from corgi.client.transport.write_calls import write_call
lazy from corgi.server.backup.old_folders import deletion_blockers
lazy from corgi.server.joining import join_by_invitation
lazy from corgi.server.provisioning import parse_machine, write_invitation

POLL_S = 0.2

HostOption = Annotated[str | None, Parameter(help="HOST[:PORT] of the new machine. Writes an invitation file.")]
FileOption = Annotated[Path | None, Parameter(help="With --host: the file to write. Default: HOST.invite.")]

app = App(
    name="node",
    help="List, invite, drain, remove and replace the nodes of a cluster.",
    help_epilogue="""Examples:

corgi node list

corgi node invite

corgi node drain 2 && corgi node remove 2""",
    help_format="plaintext",
)
NodeArgument = Annotated[int, Parameter(help="The node id, as shown by corgi node list.")]


@app.command(name="list", help_epilogue="")
def list_(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """List the nodes and the number of Paxos groups on each.

    Example: corgi node list

    JSON: [{"node", "address", "label", "connected", "leaving", "groups", "leads",
    "coming", "going"}]. The last four fields count Paxos groups.
    """
    nodes = call(cluster, lambda mq: mq.nodes.list())
    if output == "json":
        print_json([{name: getattr(one, name) for name in one.__struct_fields__} for one in nodes])
        return Exit.OK
    print_table(
        ("node", "address", "label", "state", "groups", "leads", "moving"),
        [(one.node, one.address, one.label, _state(one), one.groups, one.leads, _moving(one)) for one in nodes],
    )
    return Exit.OK


@app.command(name="safe-to-stop", help_epilogue="")
def safe_to_stop(
    node: NodeArgument, /, *more: int, wait: str = "", cluster: ClusterOption = None, output: OutputOption = "table"
) -> int:
    """Check whether nodes can be stopped without making data unavailable.

    Each of their Paxos groups must keep a majority of replicas that are
    reachable, voting and caught up. With TLS, their certificates must let them
    start and reconnect. The exit code is 0 if so, and 3 if not.

    Example: corgi node safe-to-stop 2 --wait 5m && systemctl restart corgi

    JSON: {"safe", "reasons": [text]}

    Parameters
    ----------
    more
        Further nodes that would be stopped at the same time.
    wait
        How long to wait for it to become safe, such as 90s or 5m.
    """
    until = time.monotonic() + (seconds(wait, "--wait") if wait else 0)

    async def work() -> StopCheck:
        async with connected(cluster) as mq:
            while not (check := await mq.nodes.safe_to_stop(node, *more)) and time.monotonic() < until:  # noqa: ASYNC110 - polling
                await asyncio.sleep(POLL_S)
            return check

    check = run(work())
    if output == "json":
        print_json({"safe": check.safe, "reasons": check.reasons})
    else:
        print(f"it is {'safe' if check else 'not safe'} to stop node {', '.join(map(str, (node, *more)))}")
        for reason in check.reasons:
            say(reason)
    return Exit.OK if check else Exit.UNHEALTHY


@app.command(name="safe-to-delete", help_epilogue="")
def safe_to_delete(folder: Path, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Check whether a data folder on this machine can be deleted or emptied.

    Its node must be stopped, its spool empty, and the cluster complete without it.
    A replaced-N folder also needs the restore or recovery to have ended. The exit
    code is 0 if so, and 3 if not. The command deletes nothing.

    Example: corgi node safe-to-delete /var/lib/corgi

    JSON: {"safe", "reasons": [text]}

    Parameters
    ----------
    folder
        The data folder of a node, or its subfolder replaced-N.
    """
    path = folder.resolve()
    reasons = call(cluster, lambda mq: deletion_blockers(mq, path))
    if output == "json":
        print_json({"safe": not reasons, "reasons": reasons})
    else:
        print(f"it is {'not safe' if reasons else 'safe'} to delete {folder}")
        for reason in reasons:
            say(printable(reason))
    return Exit.UNHEALTHY if reasons else Exit.OK


def _state(node: ClusterNode) -> str:
    leaving = "draining" if node.coming or node.groups else "drained"
    return ", ".join(filter(None, ["" if node.connected else "unreachable", leaving if node.leaving else ""])) or "ok"


def _moving(node: ClusterNode) -> str:
    return " ".join([f"+{node.coming}"] * bool(node.coming) + [f"-{node.going}"] * bool(node.going))


@app.command(help_epilogue="")
def invite(
    *,
    host: HostOption = None,
    ca: CaOption = FOLDER,
    file: FileOption = None,
    count: int = 1,
    valid: str = "1h",
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Let a new node join: write an invitation file, or print a join token.

    For a cluster with TLS, pass --host. The file holds the node's configuration,
    certificate, key and join token; give it to corgi node join on the new machine.

    Example: corgi node invite --host d.example --ca corgi-cluster

    Without --host, pass the token on the new machine:

    corgi server --join HOST:PORT --token TOKEN --listen HOST:PORT --data FOLDER

    JSON: {"token"}, or {"file"} with --host

    Parameters
    ----------
    count
        How many nodes can join with the token. corgi server --processes 4 counts as four.
    valid
        How long the token is valid, such as 30m or 2d. At most 30 days.
    """
    return _invite(lambda mq: mq.nodes.invite(valid=valid, count=count), host, ca, file, cluster, output)


@app.command(help_epilogue="")
def replace(
    node: int,
    /,
    *,
    host: HostOption = None,
    ca: CaOption = FOLDER,
    file: FileOption = None,
    valid: str = "1h",
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Like invite, for a node that replaces an existing one.

    When the new node has joined, the old one is drained and removed, whether or
    not it is running. The new node inherits its label unless it sets --label.

    Example: corgi node replace 2 --host d.example --ca corgi-cluster

    JSON: {"token"}, or {"file"} with --host

    Parameters
    ----------
    node
        The id of the node to replace, as shown by corgi node list.
    valid
        How long the token is valid, such as 30m or 2d. At most 30 days.
    """
    return _invite(lambda mq: mq.nodes.replace(node, valid=valid), host, ca, file, cluster, output, replaces=node)


@app.command(help_epilogue="")
def join(
    file: Path,
    /,
    *,
    folder: Annotated[Path, Parameter(name="--dir")] = Path(CONFIG_FOLDER),
    data: str | None = None,
    label: str | None = None,
    output: OutputOption = "table",
) -> int:
    """Join this machine to a cluster with an invitation file.

    Unpacks the configuration, certificate and systemd unit, registers the node
    with the cluster, and initializes its data folder. Then start the node. If the
    command fails, it can be repeated.

    Example: corgi node join d.example.invite

    JSON: {"node", "config"}

    Parameters
    ----------
    file
        The file from corgi node invite --host.
    folder
        Where to write the node's files.
    data
        The data folder, if the node will be started with --data.
    label
        The failure domain (machine, rack or zone). Default: the host name, or the label of the replaced node.
    """
    node = join_by_invitation(file, folder, data, label)
    text = f"joined as node {node}; start {folder / UNIT_FILE}, or run: corgi server --config {folder / CONFIG_FILE}"
    report_done(output, {"node": node, "config": str(folder / CONFIG_FILE)}, text)
    return Exit.OK


def _invite(
    create_token: Callable[[Corgi], Awaitable[str]],
    host: str | None,
    ca: Path,
    file: Path | None,
    cluster: str | None,
    output: str,
    *,
    replaces: int = 0,
) -> int:
    async def token() -> str:
        async with connected(cluster) as mq:
            return await create_token(mq)

    if host is None:
        if file is not None or ca != FOLDER:
            raise CorgiError("invalid-argument", "--ca and --file require --host", hint="add --host HOST")
        return _print_token(run(token()), output)
    machine, folder = parse_machine(host, what="--host"), open_cluster_folder(ca)
    path = file or Path(f"{machine.host}.invite")

    async def write() -> None:
        async with connected(cluster) as mq:
            if mq.cluster != folder.site.cluster:
                what = f"{ca} belongs to cluster {folder.site.cluster}, not to {mq.cluster}"
                raise CorgiError("wrong-cluster", what, hint="pass this cluster's folder with --ca")
            addresses = await node_addresses(mq)
            seeds = ",".join(address for node, address in addresses.items() if node != replaces) or mq.servers
            write_invitation(path, folder, machine, seeds, await create_token(mq), "" if replaces else machine.host)
            folder.follow([*addresses.values(), str(machine)])

    run(write())
    if output == "json":
        print_json({"file": str(path)})
    else:
        print(path)
        say(f"copy the file to {machine.host} over a secure channel, and run there: corgi node join {path.name}")
    return Exit.OK


def _print_token(token: str, output: str) -> int:
    print_value(output, {"token": token}, token)
    return Exit.OK


@app.command(help_epilogue="")
def drain(
    node: NodeArgument,
    /,
    *,
    cancel: Annotated[bool, Parameter(negative=())] = False,
    force: Annotated[bool, Parameter(negative=())] = False,
    timeout: str = "10m",
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Move all replicas off a node and wait until it is empty.

    Drain a node, then remove it, to decommission it.

    Example: corgi node drain 2

    JSON: {"node", "groups"}

    Parameters
    ----------
    cancel
        Cancel a drain, so that the node receives replicas again.
    force
        Drain even if fewer nodes than the replication factor remain.
    timeout
        How long to wait. The moves continue after a timeout.
    """
    until = time.monotonic() + seconds(timeout, "timeout")

    @write_call
    async def work() -> int:
        async with connected(cluster) as mq:
            await mq.nodes.drain(node, cancel=cancel, force=force)
            if not cancel and (await mq.nodes.plan()).paused:
                say("moves are paused; the drain is waiting for: corgi cluster resume")
            while True:
                found = next((one for one in await mq.nodes.list() if one.node == node), None)
                if found is None or cancel or not found.groups:
                    return found.groups if found is not None else 0
                if time.monotonic() > until:
                    message = f"node {node} still hosts {found.groups} Paxos groups; the drain continues"
                    raise CorgiError("timeout", message, hint="see: corgi cluster plan")
                await asyncio.sleep(POLL_S)

    left = run(work())
    if output == "json":
        print_json({"node": node, "groups": left})
    elif cancel:
        say(f"the drain of node {node} is cancelled")
    else:
        say(f"node {node} is drained; to remove it: corgi node remove {node}")
    return Exit.OK


@app.command(help_epilogue="")
def remove(
    node: NodeArgument,
    /,
    *,
    force: Annotated[bool, Parameter(negative=())] = False,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Remove a drained node from the cluster. Its id is never reused.

    Example: corgi node remove 2

    JSON: {"removed"}

    Parameters
    ----------
    force
        Remove the node even if its spool holds messages.
    """
    spooled = call(cluster, lambda mq: mq.nodes.remove(node, force=force))
    if spooled != 0:
        verb = "did not answer, and may have" if spooled is None else "has"
        say(f"node {node} {verb} spooled messages: copy spool/ from its data folder to that of a stopped node")
    if output == "json":
        print_json({"removed": node})
    else:
        say(f"node {node} was removed from the cluster")
        say("before you delete its data folder, run on its machine: corgi node safe-to-delete FOLDER")
    return Exit.OK
