"""``corgi kubernetes``: the files for the Helm chart, and the commands that its pods and Jobs run."""

import functools
import os
import re
import shlex
from pathlib import Path
from typing import Annotated

from cyclopts import App, Parameter

from corgi.base.errors import CorgiError
from corgi.cli.connection import connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.operations.cluster_tls import FOLDER, ExtraHostsOption, ValidOption, validity
from corgi.cli.output import OutputOption, print_json, report_done
from corgi.cli.terminal import say
lazy import corgi
lazy from corgi.client.arguments import seconds
lazy from corgi.server.cluster_folder import ADMIN, CLIENT_CERT, CLIENT_KEY
lazy from corgi.server.config import gather, warnings_of
lazy from corgi.server.kubernetes import certificates
lazy from corgi.server.kubernetes.certificates import SECRET_FOLDER, VALUES_FILE, RunningCluster
lazy from corgi.server.kubernetes.pod_node import run_pod
lazy from corgi.server.kubernetes.pods import PodConfig, Pods
lazy from corgi.server.kubernetes.preflight import check_administrator, check_configuration
lazy from corgi.server.kubernetes.resize import Resize
lazy from corgi.server.kubernetes.rollout import await_safe_rollout
lazy from corgi.server.provisioning import check_host

_LOGIN_VARIABLES = ("CORGI_CERT_FILE", "CORGI_USER", "CORGI_TOKEN")

Flag = Annotated[bool, Parameter(negative=())]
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
    add_hosts: Flag = False,
    cluster_id: str = "",
    node_ids: str = "",
    valid: ValidOption = "365d",
    output: OutputOption = "table",
) -> int:
    """Create a CA, the certificates and the values for a release of the Helm chart.

    The nodes' certificate names the Services and any number of pods. An extra
    host may be a wildcard, such as *.mq.example.com. Kubernetes is not contacted.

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
    add_hosts
        Only issue the nodes' certificate of an existing folder again, with the Services and the extra hosts added.
    cluster_id
        The id of a release that runs without TLS. It needs --node-ids.
    node_ids
        The ids of that release's nodes, as corgi node list shows them, such as 1,2,3.
    """
    for host in extra_hosts:
        check_host(host.removeprefix("*."), what="--extra-host")
    hosts = [host.lower() for host in extra_hosts]
    pods = certificates.chart_pods(release, namespace, cluster_domain)
    running = _running_cluster(cluster_id, node_ids)
    if add_hosts:
        cluster = certificates.add_hosts(folder, pods, hosts, validity(valid))
    else:
        cluster = certificates.create_chart_files(folder, pods, hosts, validity(valid), running)
    secret, admin, values = (str(folder / name) for name in (SECRET_FOLDER, ADMIN, VALUES_FILE))
    if output == "json":
        print_json({"cluster": cluster, "secret": secret, "profile": admin, "values": values})
        return Exit.OK
    print(values)
    if add_hosts:
        say(f"update the Secret {release}-tls from {secret}; no pod needs a restart")
        return Exit.OK
    create = ["kubectl", "--namespace", namespace, "create", "secret"]
    say("create two Secrets, and pass the values to helm with --values:")
    say("  " + shlex.join([*create, "generic", f"{release}-tls", "--from-file", secret]))
    keys = ["--cert", f"{admin}/{CLIENT_CERT}", "--key", f"{admin}/{CLIENT_KEY}"]
    say("  " + shlex.join([*create, "tls", f"{release}-admin", *keys]))
    say(f"keep {folder / 'ca'} private and backed up: its key can create any identity in this cluster")
    return Exit.OK


def _running_cluster(cluster_id: str, node_ids: str) -> RunningCluster | None:
    if not cluster_id and not node_ids:
        return None
    if not re.fullmatch("[0-9a-f]{32}", cluster_id) or not re.fullmatch("[1-9][0-9]*(,[1-9][0-9]*)*", node_ids):
        what = (
            f"--cluster-id needs 32 hex digits and --node-ids a list such as 1,2,3, not {cluster_id!r} and {node_ids!r}"
        )
        raise CorgiError("invalid-argument", what, hint="see the release's clusterId, and corgi node list")
    return RunningCluster(cluster_id, [int(node) for node in node_ids.split(",")])


@app.command(name="run", help_epilogue="")
def run_(*, service: ServiceOption, output: OutputOption = "table") -> int:
    """Run the node of a pod: continue, found a cluster with all pods, or join theirs.

    The CORGI_ variables configure it as for corgi server. CORGI_NODE is the pod's
    number, and CORGI_MEMBERS lists all pods. To join a cluster that requires a
    login, it needs an administrator's credentials in the client variables.

    Example: corgi kubernetes run --service mq.prod.svc.cluster.local

    JSON, one line when the node is listening, as for corgi server.
    """
    values, warnings = gather(None, os.environ, {})
    pod = PodConfig(values, service)
    for warning in [*warnings, *warnings_of(pod.current())]:
        say(f"warning: {warning}")
    can_log_in = not pod.requires_login or any(name in os.environ for name in _LOGIN_VARIABLES)
    if not can_log_in and not pod.has_history:
        say("warning: without the chart's admin.secretName, this pod cannot join a cluster that has fewer nodes")
    if not pod.has_history and (certificate := _admin_certificate()):
        run(check_administrator(pod, certificate, connected), until_terminated=True)
    on_ready = print_json if output == "json" else None
    run_pod(pod, connected if can_log_in else None, software=f"corgi {corgi.__version__}", on_ready=on_ready)
    return Exit.OK


@app.command(name="before-upgrade", help_epilogue="")
def before_upgrade(
    *,
    service: ServiceOption,
    nodes: NodesOption,
    timeout: TimeoutOption = "1h",
    check_config: Flag = False,
    check_certificates: Flag = False,
    check_pods: bool = True,
    template: str = "",
    running_template: str = "",
    check_login: bool = True,
    fixed_members: Flag = False,
    output: OutputOption = "table",
) -> int:
    """Check that an upgrade is safe, and drain the nodes whose pods it will delete.

    It also cancels the drains of other pods. It succeeds without the cluster if
    there is no pod to delete.

    Example: corgi kubernetes before-upgrade --service mq.prod.svc.cluster.local --nodes 3

    JSON: {"nodes"}

    Parameters
    ----------
    check_config
        Validate the nodes' new configuration, which the CORGI_ variables hold.
    check_certificates
        With --check-config, also validate the nodes' TLS files.
    check_pods
        Wait up to two minutes until restarting the pods in turn can neither cause an outage nor stall.
    template
        A checksum of the new pod template. If it equals --running-template, no pod will restart, and none is checked.
    running_template
        The checksum of the running one.
    check_login
        Fail if the cluster refuses the administrator's certificate.
    fixed_members
        The configuration has its own list of members, so drain nothing.
    """
    pods, timeout_s = Pods(service, nodes), seconds(timeout, "--timeout")
    say_once = functools.cache(say)
    if template and template == running_template:
        check_pods = False
    if check_config:
        check_configuration(os.environ, None if fixed_members else pods, say_once, certificates=check_certificates)
    if check_pods:
        await_safe_rollout(pods, timeout_s, say_once)
    if not fixed_members:
        resize = Resize(pods, connected, timeout_s, say_once)
        has_certificate = check_login and _admin_certificate() is not None
        run(resize.prepare(has_certificate=has_certificate, is_rolling=check_pods), until_terminated=True)
        if check_pods:  # again, because a drain can take hours
            await_safe_rollout(pods, timeout_s, say_once)
    report_done(output, {"nodes": nodes}, f"the StatefulSet can change to {nodes} pods")
    return Exit.OK


@app.command(name="after-upgrade", help_epilogue="")
def after_upgrade(
    *, service: ServiceOption, nodes: NodesOption, timeout: TimeoutOption = "1h", output: OutputOption = "table"
) -> int:
    """Remove the nodes of deleted pods, and wait until all pods have joined.

    Example: corgi kubernetes after-upgrade --service mq.prod.svc.cluster.local --nodes 3

    JSON: {"nodes"}
    """
    resize = Resize(Pods(service, nodes), connected, seconds(timeout, "--timeout"), functools.cache(say))
    run(resize.finish(), until_terminated=True)
    report_done(output, {"nodes": nodes}, f"all {nodes} pods are members of the cluster")
    return Exit.OK


def _admin_certificate() -> Path | None:
    """Return the administrator's certificate, if the chart has mounted one."""
    path = Path(os.environ.get("CORGI_CERT_FILE", ""))
    return path if path.is_file() else None
