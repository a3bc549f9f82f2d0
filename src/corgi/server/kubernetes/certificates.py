"""The files that an installation of the chart needs: the contents of its Secrets, and its values."""

import json
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple

from corgi.base.auth.node_names import default_name
from corgi.base.cluster.address import NATIVE_PORT
from corgi.base.errors import CorgiError
from corgi.server.cluster_folder import ADMIN, ClusterFolder
from corgi.server.example import new_cluster_id
from corgi.server.kubernetes.pods import Pods
from corgi.server.machine_files import Site, write_files
from corgi.wire.tls.certificates import hosts_of, read_certificates

SECRET_FOLDER = "secret"
VALUES_FILE = "values.yaml"
RELEASE_MAX = 44  # a CronJob's name has at most 52 characters, and the chart appends a suffix
_SHARED = "tls"  # the stem of the file names in a Secret of type kubernetes.io/tls


class RunningCluster(NamedTuple):
    """A release that has run without TLS. Its nodes expect each other under their default certificate names."""

    cluster_id: str
    node_ids: Sequence[int]


def chart_pods(release: str, namespace: str, domain: str) -> Pods:
    """Return the pods of a release. Raises CorgiError "invalid-argument"."""
    if len(release) > RELEASE_MAX or "." in release + namespace:
        what = f"a release and a namespace have no dot, and a release at most {RELEASE_MAX} characters"
        raise CorgiError("invalid-argument", f"{what}, not {release!r} and {namespace!r}")
    return Pods(f"{release}.{namespace}.svc.{domain}", 1)


def create_chart_files(
    path: Path, pods: Pods, extra_hosts: Sequence[str], valid: timedelta, running: RunningCluster | None = None
) -> str:
    """Write the nodes' Secret, the administrator's profile and the values to ``path``. Return the cluster id.

    If ``path`` is the folder of `corgi cluster init` for the same pods, its CA and cluster id are kept, and its nodes
    get new certificates under their old names. Raises CorgiError "invalid-argument" or "output-failed".
    """
    if running is None and (path / "ca").is_dir():
        folder = ClusterFolder(path)
        nodes: Sequence[int] = _founders(folder, pods)
    else:
        cluster_id, nodes = running or (new_cluster_id(), ())
        folder = ClusterFolder.create(path, Site(cluster=cluster_id, servers=f"{pods.service}:{NATIVE_PORT}"))
        folder.issue_client(ADMIN, valid)
    _issue_nodes(folder, pods, nodes, extra_hosts, valid)
    write_files(path, {VALUES_FILE: _values(folder.site.cluster, pods)})
    return folder.site.cluster


def add_hosts(path: Path, pods: Pods, extra_hosts: Sequence[str], valid: timedelta) -> str:
    """Issue the nodes' certificates again, for their present hosts and these. Returns and raises as above."""
    folder, secret = ClusterFolder(path), path / SECRET_FOLDER
    present = hosts_of(read_certificates(secret / f"{_SHARED}.crt")[0])
    if pods.service not in present:
        what = f"{path} does not belong to the pods of {pods.service}"
        raise CorgiError("invalid-argument", what, hint="check the release, --namespace and --dir")
    nodes = [int(file.stem.removeprefix("node-")) for file in secret.glob("node-[0-9]*.crt")]
    _issue_nodes(folder, pods, nodes, [*present, *extra_hosts], valid)
    return folder.site.cluster


def _issue_nodes(
    folder: ClusterFolder, pods: Pods, nodes: Sequence[int], extra_hosts: Sequence[str], valid: timedelta
) -> None:
    """Write the shared certificate, and one for each of ``nodes``."""
    hosts = [f"*.{pods.service}"]
    for service in (pods.release, f"{pods.release}-ready"):
        short = f"{service}.{pods.namespace}"
        hosts += [service, short, f"{short}.svc", f"{short}.svc.{pods.domain}"]
    hosts += extra_hosts
    cluster = bytes.fromhex(folder.site.cluster)
    # Pod 1 is never removed, so its name stays valid for joins however often the cluster shrinks.
    files = folder.issue_node(SECRET_FOLDER, default_name(1, cluster), hosts, valid, _SHARED)
    for node in nodes:
        files |= folder.issue_node(SECRET_FOLDER, default_name(node, cluster), hosts, valid, f"node-{node}")
    write_files(folder.path / SECRET_FOLDER, files)


def _founders(folder: ClusterFolder, pods: Pods) -> list[int]:
    """Return the nodes of an existing folder, after checking that they are these pods."""
    hint = "choose another folder with --dir"
    if (folder.path / VALUES_FILE).exists():
        what = f"{folder.path} already has the files for the chart"
        raise CorgiError("invalid-argument", what, hint=f"pass --add-hosts, run corgi cluster tls renew, or {hint}")
    numbers = [pods.number_of(address) for address in folder.site.servers.split(",")]
    if numbers != list(range(1, len(numbers) + 1)):
        what = f"{folder.path} belongs to the nodes {folder.site.servers}, not to the pods of {pods.service}"
        raise CorgiError("invalid-argument", what, hint=f"check the release and --namespace, or {hint}")
    return numbers


def _values(cluster: str, pods: Pods) -> str:
    return (
        f"clusterId: {json.dumps(cluster)}\nclusterDomain: {pods.domain}\n"
        f"tls:\n  secretName: {pods.release}-tls\nadmin:\n  secretName: {pods.release}-admin\n"
    )
