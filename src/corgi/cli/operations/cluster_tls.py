"""``corgi cluster tls``: check a cluster's TLS state, and issue, renew and rotate its certificates."""

import os
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any

from cyclopts import App, Parameter

from corgi.base.cluster.address import Address
from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, call, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table, print_value, report_done
from corgi.cli.terminal import format_duration, plural, printable, say
lazy from corgi.client.admin.health import linked_nodes
lazy from corgi.client.admin.tls_report import check_tls
lazy from corgi.client.arguments import seconds
lazy from corgi.client.corgi import Corgi
lazy from corgi.server.cluster_folder import ADMIN, ClusterFolder, other_cluster_folders
lazy from corgi.server.machine_files import Site
lazy from corgi.server.provisioning import certify_cluster, check_host

FOLDER = Path("corgi-cluster")
VALID_DAYS_MAX = 3650

CaOption = Annotated[Path, Parameter(name="--ca", help="The folder that corgi cluster init created.")]
ValidOption = Annotated[str, Parameter(help="How long the certificates are valid, such as 90d.")]
ExtraHostsOption = Annotated[
    tuple[str, ...],
    Parameter(name="--extra-host", negative=(), help="A further name in every node's certificate. Repeatable."),
]

app = App(name="tls", help_format="plaintext", help_epilogue="")


@app.default
def check(*, ca: Path | None = None, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Show the TLS mode and certificate of each node, and the next migration step.

    Exits with 3 if a node does not answer, a certificate has expired, a node does
    not trust another's CA, or two modes cannot connect to each other.

    Example: corgi cluster tls

    JSON: {"ok", "problems", "next", "nodes": [{"node", "mode", "name",
    "expires_at_s", "issuer", "trusted", "rejected", "plaintext_peers",
    "plaintext_clients", "plaintext_hosts", "issuer_ids", "trusted_ids",
    "removed_names"}]}

    Parameters
    ----------
    ca
        The folder that corgi cluster init created. Also exit with 3 until every node uses its current files.
    """
    differences = None if ca is None else open_cluster_folder(ca).differences
    report = call(cluster, lambda mq: check_tls(mq, differences))
    if output == "json":
        print_json(report)
    else:
        columns = (">node", "mode", "certificate", "issuer", ">expires in", ">plaintext peers", ">plaintext clients")
        print_table(columns, map(_row, report["nodes"]))
        for line in [*(f"problem: {problem}" for problem in report["problems"]), report["next"]]:
            say(printable(line))
    return Exit.OK if report["ok"] else Exit.UNHEALTHY


def _row(node: dict[str, Any]) -> Sequence[object]:
    plaintext = (len(node["plaintext_peers"]), node["plaintext_clients"])
    if not node["expires_at_s"]:
        return (node["node"], node["mode"], "-", "-", "-", *plaintext)
    left = format_duration(max(node["expires_at_s"] - time.time(), 0))
    return (node["node"], node["mode"], node["name"], node["issuer"].removeprefix("CN="), left, *plaintext)


@app.command
def init(
    *,
    folder: Annotated[Path, Parameter(name="--dir")] = FOLDER,
    extra_hosts: ExtraHostsOption = (),
    valid: ValidOption = "365d",
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Create a CA and certificates for a running cluster that has no TLS yet.

    The cluster is not changed. corgi cluster tls names each following step.

    Example: corgi cluster tls init --cluster a.example:7450

    JSON: {"nodes": [folder], "profile"}

    Parameters
    ----------
    folder
        The folder to create.
    """
    hosts, lifetime = tuple(check_host(host, what="--extra-host") for host in extra_hosts), validity(valid)

    async def work() -> tuple[Site, dict[int, tuple[str, str]]]:
        async with connected(cluster) as mq:
            report = await check_tls(mq)
            if report["problems"]:
                raise CorgiError("invalid-argument", report["problems"][0], hint="see: corgi cluster tls")
            addresses = {one.node: one.address for one in await mq.nodes.list()}
            site = Site(cluster=mq.cluster, servers=",".join(addresses.values()), extra_hosts=hosts)
            return site, {n["node"]: (n["name"], addresses[n["node"]].rpartition(":")[0]) for n in report["nodes"]}

    folders = certify_cluster(folder, *run(work()), lifetime)
    if output == "json":
        print_json({"nodes": list(map(str, folders)), "profile": str(folder / ADMIN)})
    else:
        print("\n".join(map(str, folders)))
        say('copy each folder to its node, set tls_cert, tls_key, tls_ca and tls_mode = "allow", and restart the node')
    return Exit.OK


@app.command
def client(
    name: str,
    /,
    *,
    ca: CaOption = FOLDER,
    valid: ValidOption = "365d",
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Create a profile that logs in as a user with a client certificate.

    It asks the cluster for its addresses, by default with the folder's admin
    profile. While the cluster is down, it uses the last known ones.

    Example: corgi cluster tls client billing

    JSON: {"profile"}

    Parameters
    ----------
    name
        The user, as created by corgi user add.
    """
    folder, lifetime = open_cluster_folder(ca), validity(valid)

    async def update_addresses() -> None:
        async with _connected_for(folder, cluster):
            pass

    try:
        if not folder.is_in_kubernetes:
            run(update_addresses())
    except CorgiError as error:
        if error.code == "wrong-cluster":
            raise
        say(printable(f"warning: cannot ask for the nodes, so the profile lists {folder.servers}: {error.message}"))
    profile = folder.issue_client(name, lifetime)
    print_value(output, {"profile": str(profile)}, profile)
    return Exit.OK


@app.command
def gateway(
    *,
    hosts: Annotated[tuple[str, ...], Parameter(name="--host", negative=())],
    ca: CaOption = FOLDER,
    valid: ValidOption = "365d",
    output: OutputOption = "table",
) -> int:
    """Create an HTTPS certificate for a gateway, signed by the cluster's CA.

    It writes https.crt, https.key and ca.crt, and replaces earlier ones.

    Example: corgi cluster tls gateway --host mq.example.com

    JSON: {"folder"}

    Parameters
    ----------
    hosts
        A name or IP address at which clients reach the gateway. Repeatable.
    """
    names = [check_host(host, what="--host") for host in hosts]
    folder = open_cluster_folder(ca).issue_gateway(names, validity(valid))
    print_value(output, {"folder": str(folder)}, folder)
    return Exit.OK


@app.command
def renew(
    *, ca: CaOption = FOLDER, valid: ValidOption = "365d", cluster: ClusterOption = None, output: OutputOption = "table"
) -> int:
    """Create new keys and certificates for all nodes and clients.

    Copy both files to each machine; a node loads them within a second. Removed
    nodes are skipped. To find them, the command asks the cluster, by default with
    the folder's admin profile, and then updates the addresses in the profiles.
    It also works while the cluster is down.

    Example: corgi cluster tls renew --ca corgi-cluster

    JSON: [{"file", "name", "expires"}]
    """
    folder, lifetime = open_cluster_folder(ca), validity(valid)
    try:
        removed = run(_removed_names(folder, cluster))
    except CorgiError as error:
        removed = set()
        say(printable(f"warning: cannot ask which nodes were removed, so copy no files to those: {error.message}"))
    for name in folder.retire(removed):
        say(printable(f"skipping {name} from now on, because its node was removed"))
    renewed = folder.renew(lifetime)
    if output == "json":
        print_json([{"file": str(one.path), "name": one.name, "expires": one.expires.isoformat()} for one in renewed])
    else:
        print_table(("file", "name", "expires"), [(one.path, one.name, one.expires.date()) for one in renewed])
        say("copy each key and certificate to its machine, then check with: corgi cluster tls --ca FOLDER")
    return Exit.OK


@asynccontextmanager
async def _connected_for(folder: ClusterFolder, cluster: str | None) -> AsyncIterator[Corgi]:
    """Connect to the folder's cluster, and update the folder's addresses. Raises CorgiError."""
    admin = (folder.path / ADMIN).absolute()
    async with connected(cluster, default_profile=str(admin) if cluster is None or admin.exists() else None) as mq:
        if mq.cluster != folder.site.cluster:
            raise CorgiError("wrong-cluster", f"{folder.path} does not belong to the cluster at {mq.servers}")
        folder.follow(list((await node_addresses(mq)).values()))
        yield mq


async def _removed_names(folder: ClusterFolder, cluster: str | None) -> set[str]:
    """Return the certificate names of the cluster's removed nodes. Raises CorgiError."""
    async with _connected_for(folder, cluster) as mq:
        await linked_nodes(mq)
        replies = await mq.nodes.tls()
    if not replies:
        raise CorgiError("unreachable", "no node reported its TLS state")
    return {name for reply in replies for name in reply.removed_names} - {reply.name for reply in replies}


@app.command(name="add-ca")
def add_ca(*, ca: CaOption = FOLDER, output: OutputOption = "table") -> int:
    """Start a CA rotation: create a new CA and add it to every ca.crt.

    Example: corgi cluster tls add-ca

    JSON: {"added"}
    """
    open_cluster_folder(ca).add_ca()
    first_step = "copy ca.crt to every node and client, restart Kafka clients, and run: corgi cluster tls --ca FOLDER"
    report_done(output, {"added": 1}, f"{first_step}\nonce that succeeds, run: corgi cluster tls renew")
    return Exit.OK


@app.command(name="drop-ca")
def drop_ca(*, ca: CaOption = FOLDER, output: OutputOption = "table") -> int:
    """End a CA rotation: remove all but the newest CA from every ca.crt.

    First install the renewed certificates on all nodes and clients, and check the
    nodes with corgi cluster tls --ca FOLDER.

    Example: corgi cluster tls drop-ca

    JSON: {"dropped"}
    """
    dropped = open_cluster_folder(ca).drop_old_cas()
    text = f"dropped {plural(dropped, 'old CA')}; copy ca.crt to every node and client"
    report_done(output, {"dropped": dropped}, text)
    return Exit.OK


async def node_addresses(mq: Corgi) -> dict[int, str]:
    """Return each node's address for clients, with an IPv6 host in brackets."""
    parts = {one.node: one.address.rpartition(":") for one in await mq.nodes.list()}
    return {node: str(Address(host, int(port))) for node, (host, _, port) in parts.items()}


def open_cluster_folder(path: Path) -> ClusterFolder:
    """Open the operator's folder. The import is deferred because ``cryptography`` loads slowly."""
    is_default = path is FOLDER  # an equal path that was given with --ca is another object
    if is_default and (others := other_cluster_folders(path, os.environ.get("CORGI_PROFILE", ""))):
        what = f"{others[0]} has the CA of another cluster than {path}, and no --ca says which is meant"
        raise CorgiError("invalid-argument", what, hint=f"add --ca {others[0]} or --ca {path}")
    return ClusterFolder(path)


def validity(text: str) -> timedelta:
    """Parse the lifetime of certificates. Raises CorgiError "invalid-argument"."""
    lifetime_s = seconds(text, "--valid")
    if not 0 < lifetime_s <= VALID_DAYS_MAX * 86_400:
        raise CorgiError("invalid-argument", f"--valid must be positive and at most {VALID_DAYS_MAX}d, not {text}")
    return timedelta(seconds=lifetime_s)
