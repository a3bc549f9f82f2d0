"""``corgi kubernetes``: the files for the Helm chart, and the commands that its pods and Jobs run."""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import App, Parameter

from corgi.cli.cluster_tls import FOLDER, ExtraHostsOption, ValidOption, validity
from corgi.cli.connection import connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json
from corgi.cli.terminal import say

if TYPE_CHECKING:
    from corgi.server.kubernetes.resize import Resize

_LOGIN_VARIABLES = ("CORGI_CERT_FILE", "CORGI_USER", "CORGI_TOKEN")

ServiceOption = Annotated[str, Parameter(help="The headless Service, such as mq.default.svc.cluster.local.")]
NodesOption = Annotated[int, Parameter(help="The number of pods after the upgrade.")]
TimeoutOption = Annotated[str, Parameter(help="How long to wait. Drains continue after a timeout.")]

app = App(
    name="kubernetes",
    help="Create the Helm chart's certificates; run and resize its nodes.",
    help_epilogue="""Example:

corgi kubernetes init mq --namespace prod

The chart runs the other commands.""",
    help_format="plaintext",
)


@app.command(help_epilogue="")
def init(
    release: str,
    /,
    *,
    namespace: str = "default",
    cluster_domain: str = "cluster.local",
    folder: Annotated[Path, Parameter(name="--dir")] = FOLDER,
    extra_hosts: ExtraHostsOption = (),
    valid: ValidOption = "365d",
    output: OutputOption = "table",
) -> int:
    """Create a CA, the certificates and the values for a release of the Helm chart.

    The nodes' certificate names the Service and any number of pods. Kubernetes
    is not contacted.

    Example: corgi kubernetes init mq --namespace prod

    JSON: {"cluster", "secret", "profile", "values"}

    Parameters
    ----------
    release
        The name of the Helm release.
    namespace
        Its namespace.
    cluster_domain
        The DNS domain of the Kubernetes cluster.
    folder
        The folder to create, or the one that corgi cluster init created for these pods. Keep it private.
    """
    from corgi.server.cluster_folder import ADMIN, CLIENT_CERT, CLIENT_KEY
    from corgi.server.kubernetes.certificates import SECRET_FOLDER, VALUES_FILE, create_chart_files
    from corgi.server.provisioning import check_host

    hosts = [check_host(host, what="--extra-host") for host in extra_hosts]
    cluster = create_chart_files(folder, release, namespace, cluster_domain, hosts, validity(valid))
    secret, admin, values = (str(folder / name) for name in (SECRET_FOLDER, ADMIN, VALUES_FILE))
    if output == "json":
        print_json({"cluster": cluster, "secret": secret, "profile": admin, "values": values})
        return Exit.OK
    print(values)
    create = ["kubectl", "--namespace", namespace, "create", "secret"]
    say("create two Secrets, and pass the values to helm with --values:")
    say("  " + shlex.join([*create, "generic", f"{release}-tls", "--from-file", secret]))
    keys = ["--cert", f"{admin}/{CLIENT_CERT}", "--key", f"{admin}/{CLIENT_KEY}"]
    say("  " + shlex.join([*create, "tls", f"{release}-admin", *keys]))
    say(f"keep {folder / 'ca'} private and backed up: its key can create any identity in this cluster")
    return Exit.OK


@app.command(name="run", help_epilogue="")
def run_(*, service: ServiceOption, output: OutputOption = "table") -> int:
    """Run the node of a pod: continue, found a cluster with all pods, or join theirs.

    The CORGI_ variables configure it as for corgi server. CORGI_NODE is the pod's
    number, and CORGI_MEMBERS lists all pods. To join a cluster that requires a
    login, it needs an administrator's credentials in the client variables.

    Example: corgi kubernetes run --service mq.prod.svc.cluster.local

    JSON, one line when the node is listening, as for corgi server.
    """
    import corgi
    from corgi.server.config import gather, warnings_of
    from corgi.server.kubernetes.pod_node import run_pod
    from corgi.server.kubernetes.pods import PodConfig

    values, warnings = gather(None, os.environ, {})
    pod = PodConfig(values, service)
    for warning in [*warnings, *warnings_of(pod.current())]:
        say(f"warning: {warning}")
    can_log_in = not pod.requires_login or any(name in os.environ for name in _LOGIN_VARIABLES)
    if not can_log_in and not pod.has_history:
        say("warning: without the chart's admin.secretName, this pod cannot join a cluster that has fewer nodes")
    on_ready = print_json if output == "json" else None
    run_pod(pod, connected if can_log_in else None, software=f"corgi {corgi.__version__}", on_ready=on_ready)
    return Exit.OK


@app.command(name="before-upgrade", help_epilogue="")
def before_upgrade(
    *, service: ServiceOption, nodes: NodesOption, timeout: TimeoutOption = "1h", output: OutputOption = "table"
) -> int:
    """Drain the nodes whose pods an upgrade will delete, and cancel other pods' drains.

    It succeeds without the cluster if there is no pod to delete.

    Example: corgi kubernetes before-upgrade --service mq.prod.svc.cluster.local --nodes 3

    JSON: {"nodes"}
    """
    run(_resize(service, nodes, timeout).prepare(), until_terminated=True)
    return _done(output, nodes, f"the StatefulSet can change to {nodes} pods")


@app.command(name="after-upgrade", help_epilogue="")
def after_upgrade(
    *, service: ServiceOption, nodes: NodesOption, timeout: TimeoutOption = "1h", output: OutputOption = "table"
) -> int:
    """Remove the nodes of deleted pods, and wait until all pods have joined.

    Example: corgi kubernetes after-upgrade --service mq.prod.svc.cluster.local --nodes 3

    JSON: {"nodes"}
    """
    run(_resize(service, nodes, timeout).finish(), until_terminated=True)
    return _done(output, nodes, f"all {nodes} pods are members of the cluster")


def _resize(service: str, nodes: int, timeout: str) -> Resize:
    from corgi.client.arguments import seconds
    from corgi.server.kubernetes.pods import Pods
    from corgi.server.kubernetes.resize import Resize

    return Resize(Pods(service, nodes), connected, seconds(timeout, "--timeout"), say)


def _done(output: str, nodes: int, text: str) -> int:
    if output == "json":
        print_json({"nodes": nodes})
    else:
        say(text)
    return Exit.OK
