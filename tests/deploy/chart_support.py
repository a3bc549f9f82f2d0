"""Rendering the Helm chart, and running the other programs that check deployment files."""

import contextlib
import json
import os
import shutil
import subprocess
import tarfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from http.server import BaseHTTPRequestHandler, HTTPServer
from io import BytesIO
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy"
CHART = DEPLOY / "helm" / "corgi"
RELEASE, NAMESPACE = "mq", "prod"
SERVICE = f"{RELEASE}.{NAMESPACE}.svc.cluster.local"
CLUSTER_ID = "c0" * 16
RELEASES = {"0.3.0": "f55f736c", "0.11.0": "e3901b5b"}
WORKLOADS = ("StatefulSet", "Deployment", "Job", "CronJob")

Manifest = dict[str, Any]
Manifests = dict[tuple[str, str], Manifest]  # by kind and name


def tool(name: str, *arguments: object, stdin: str = "", **environment: str) -> str:
    """Run a program and return its output."""
    words = [name, *map(str, arguments)]
    done = subprocess.run(words, input=stdin, env=os.environ | environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def render(values: Mapping[str, Any], chart: Path = CHART, kubeconfig: Path | None = None) -> Manifests:
    """Render the chart. With a ``kubeconfig``, its lookups ask that API server."""
    options = ["--namespace", NAMESPACE, "--kube-version=1.31.0", "--values=-"]
    environment = {}
    if kubeconfig is not None:
        environment["KUBECACHEDIR"] = str(kubeconfig.with_name("cache"))
        options += ["--dry-run=server", "--disable-openapi-validation", f"--kubeconfig={kubeconfig}"]
    text = tool("helm", "template", RELEASE, chart, *options, stdin=json.dumps(values), **environment)
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(text) if one}


@contextlib.contextmanager
def api_server(folder: Path, secrets: Sequence[str] = (), stateful_set: Manifest | None = None) -> Iterator[Path]:
    """Serve the names of these Secrets and a StatefulSet as Kubernetes would, and yield a kubeconfig for that."""
    apps = {"groupVersion": "apps/v1", "version": "v1"}
    sets = {"name": "statefulsets", "namespaced": True, "kind": "StatefulSet", "verbs": ["get"]}
    resource = {"name": "secrets", "namespaced": True, "kind": "Secret", "verbs": ["get"]}
    documents: dict[str, Manifest] = {
        "/version": {"major": "1", "minor": "31", "gitVersion": "v1.31.0"},
        "/api": {"kind": "APIVersions", "versions": ["v1"]},
        "/apis": {"kind": "APIGroupList", "groups": [{"name": "apps", "versions": [apps], "preferredVersion": apps}]},
        "/apis/apps/v1": {"kind": "APIResourceList", "groupVersion": "apps/v1", "resources": [sets]},
        "/api/v1": {"kind": "APIResourceList", "groupVersion": "v1", "resources": [resource]},
    }
    if stateful_set is not None:
        documents[f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/{RELEASE}"] = stateful_set
    for name in secrets:
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}}
        documents[f"/api/v1/namespaces/{NAMESPACE}/secrets/{name}"] = secret

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            document = documents.get(self.path.partition("?")[0])
            self.send_response(200 if document else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(document or {}).encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        config = {
            "clusters": [{"name": "test", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test"}}],
            "current-context": "test",
        }
        (folder / "kubeconfig").write_text(json.dumps(config))
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield folder / "kubeconfig"
        finally:
            server.shutdown()
            thread.join()


def template_of(manifest: Manifest) -> Manifest:
    """Return the pod template of a workload."""
    spec = manifest["spec"]
    return dict((spec["jobTemplate"]["spec"] if "jobTemplate" in spec else spec)["template"])


def templates(manifests: Manifests) -> dict[str, dict[str, Any]]:
    return {name: template_of(one) for (kind, name), one in manifests.items() if kind in WORKLOADS}


def node_environment(manifests: Manifests) -> dict[str, str]:
    """Return the variables of pod 1."""
    [container] = templates(manifests)["mq"]["spec"]["containers"]
    found = {one["name"]: one.get("value", "") for one in container["env"]}
    assert len(found) == len(container["env"]), "server-side apply refuses a repeated name"
    members = found["CORGI_MEMBERS"] or manifests["ConfigMap", "mq"]["data"]["members"]
    return found | {"CORGI_NODE": "1", "CORGI_MEMBERS": members}


def chart_with_only(name: str, folder: Path) -> Path:
    """Return a copy of the chart with one template, because ``api_server`` knows few kinds."""
    chart = shutil.copytree(CHART, folder / "chart")
    for template in chart.glob("templates/*.yaml"):
        if template.name != name:
            template.unlink()
    return chart


def unpack_release(version: str, folder: Path, *paths: str) -> Path:
    """Write these paths of a release into ``folder``, and return it."""
    commit = RELEASES[version]
    done = subprocess.run(["git", "archive", commit, *paths], cwd=ROOT, capture_output=True, check=True)
    with tarfile.open(fileobj=BytesIO(done.stdout)) as archive:
        for member in archive:
            if (content := archive.extractfile(member)) is not None:
                (folder / member.name).parent.mkdir(parents=True, exist_ok=True)
                (folder / member.name).write_bytes(content.read())
    return folder
