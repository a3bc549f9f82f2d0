"""The files that an installation of the chart needs: the contents of its Secrets, and its values."""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path

from corgi.base.address import NATIVE_PORT
from corgi.base.errors import CorgiError
from corgi.base.node_names import default_name
from corgi.server.cluster_folder import ADMIN, ClusterFolder
from corgi.server.example import new_cluster_id
from corgi.server.kubernetes.pods import Pods
from corgi.server.machine_files import Site, write_files

SECRET_FOLDER = "secret"
VALUES_FILE = "values.yaml"
RELEASE_MAX = 44  # a CronJob's name has at most 52 characters, and the chart appends a suffix
_SHARED = "tls"  # the stem of the file names in a Secret of type kubernetes.io/tls


def create_chart_files(
    path: Path, release: str, namespace: str, domain: str, extra_hosts: Sequence[str], valid: timedelta
) -> str:
    """Write the nodes' Secret, the administrator's profile and the values to ``path``. Return the cluster id.

    If ``path`` is the folder of `corgi cluster init` for the same pods, its CA and cluster id are kept, and its nodes
    get new certificates under their old names. Raises CorgiError "invalid-argument" or "output-failed".
    """
    if len(release) > RELEASE_MAX or "." in release + namespace:
        what = f"a release and a namespace have no dot, and a release at most {RELEASE_MAX} characters"
        raise CorgiError("invalid-argument", f"{what}, not {release!r} and {namespace!r}")
    pods = Pods(f"{release}.{namespace}.svc.{domain}", 1)
    hosts = [release, f"{release}.{namespace}", f"{release}.{namespace}.svc", pods.service, *extra_hosts]
    if (path / "ca").is_dir():
        folder = ClusterFolder(path)
        founders = _founders(folder, pods)
    else:
        folder = ClusterFolder.create(path, Site(cluster=new_cluster_id(), servers=f"{pods.service}:{NATIVE_PORT}"))
        folder.issue_client(ADMIN, valid)
        founders = []
    cluster = bytes.fromhex(folder.site.cluster)
    # Pod 1 is never removed, so its name stays valid for joins however often the cluster shrinks.
    files = folder.issue_node(SECRET_FOLDER, default_name(1, cluster), [f"*.{pods.service}", *hosts], valid, _SHARED)
    for node in founders:
        name = default_name(node, cluster)
        files |= folder.issue_node(SECRET_FOLDER, name, [pods.host(node), *hosts], valid, f"node-{node}")
    write_files(path / SECRET_FOLDER, files)
    write_files(path, {VALUES_FILE: _values(folder.site.cluster, release, domain)})
    return folder.site.cluster


def _founders(folder: ClusterFolder, pods: Pods) -> list[int]:
    """Return the nodes of an existing folder, after checking that they are these pods."""
    hint = "choose another folder with --dir"
    if (folder.path / VALUES_FILE).exists():
        what = f"{folder.path} already has the files for the chart"
        raise CorgiError("invalid-argument", what, hint=f"renew them with corgi cluster tls renew, or {hint}")
    numbers = [pods.number_of(address) for address in folder.site.servers.split(",")]
    if numbers != list(range(1, len(numbers) + 1)):
        what = f"{folder.path} belongs to the nodes {folder.site.servers}, not to the pods of {pods.service}"
        raise CorgiError("invalid-argument", what, hint=f"check the release and --namespace, or {hint}")
    return numbers


def _values(cluster: str, release: str, domain: str) -> str:
    return (
        f"clusterId: {json.dumps(cluster)}\nclusterDomain: {domain}\n"
        f"tls:\n  secretName: {release}-tls\nadmin:\n  secretName: {release}-admin\n"
    )
