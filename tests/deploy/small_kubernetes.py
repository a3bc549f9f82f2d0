"""As much of Kubernetes and Helm as the chart uses: pods, probes, volumes, names, rolling updates and hooks.

Each container runs with the arguments, environment and mounts of the rendered chart, in ``pod_sandbox``. Scheduling,
resource limits, file ownership, Service addresses and Ingress controllers are not modelled.
"""

import contextlib
import http.client
import itertools
import json
import re
import shutil
import ssl
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

from chart_support import CHART, NAMESPACE, RELEASE, Manifest, Manifests, render, template_of
from pod_sandbox import SOURCE, Mount, Network, Sandbox

from waiting import eventually_sync

T = TypeVar("T")
POLL_S = 0.25
RESTART_S = 0.5  # Kubernetes waits longer
IMMUTABLE = ("selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates")


class JobFailedError(Exception):
    """A Job's container failed. The text is its log."""


class Pod:
    """Runs a pod's containers one after another, and restarts them unless its policy is Never."""

    def __init__(self, cluster: Kubernetes, name: str, template: Manifest, index: int = 0) -> None:
        self.name, self.template, self.index = name, template, index
        self.spec, self.labels = template["spec"], template["metadata"]["labels"]
        self.log_path = cluster.folder / "logs" / f"{name}.log"
        self._log_from = self.log_path.stat().st_size if self.log_path.exists() else 0
        self.starts = 0
        self.exit_code: int | None = None
        self._cluster = cluster
        self._deleted = threading.Event()
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._volumes = {one["name"]: cluster.volume(name, one) for one in self.spec.get("volumes") or ()}
        if index:
            self._volumes["data"] = cluster.claim(f"data-{name}")
        self.sandbox = Sandbox(cluster.network)
        self._thread = threading.Thread(target=self._run, name=f"kubelet {name}")
        self._thread.start()

    @property
    def log(self) -> str:
        return self.log_path.read_bytes()[self._log_from :].decode() if self.log_path.exists() else ""

    @property
    def finished(self) -> bool:
        return not self._thread.is_alive()

    def probe(self, kind: str) -> bool:
        """Send a probe as the kubelet does: to the pod's address, without verifying its certificate."""
        [container] = self.spec["containers"]
        request = container[kind]["httpGet"]
        port = {one["name"]: one["containerPort"] for one in container["ports"]}.get(request["port"], request["port"])
        try:
            return 200 <= self.request("GET", port, request["path"], tls=request["scheme"] == "HTTPS")[0] < 400
        except OSError, http.client.HTTPException:
            return False

    def request(
        self, method: str, port: int, path: str, *, tls: bool = False, body: bytes | None = None, **headers: str
    ) -> tuple[int, str]:
        """Send an HTTP request to the pod's address, and return the status and the body."""
        with contextlib.closing(http.client.HTTPConnection(self.sandbox.address, port)) as connection:
            connection.sock = self._cluster.network.connect(self.sandbox.address, port, 30)
            if tls:
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
                connection.sock = context.wrap_socket(connection.sock)
            connection.request(method, path, body, headers)
            with connection.getresponse() as response:
                return response.status, response.read().decode()

    def execute(self, *arguments: str) -> str:
        """Run ``corgi`` like ``kubectl exec``, and return its output."""
        [container] = self.spec["containers"]
        with self.log_path.open("ab") as log, self._start(container, arguments, log, subprocess.PIPE) as process:
            output = process.communicate()[0].decode()
        assert process.returncode == 0, f"corgi {' '.join(arguments)}: {output}{self.log[-1000:]}"
        return output

    def signal(self, *, kill: bool = False) -> None:
        """Begin the pod's deletion."""
        with self._lock:
            self._deleted.set()
            if self._process is not None:
                (self._process.kill if kill else self._process.terminate)()

    def join(self) -> bool:
        """Complete the deletion. Return whether the container ended within its grace period."""
        self._thread.join(self.spec.get("terminationGracePeriodSeconds", 30))
        in_time = self.finished
        self.signal(kill=True)
        self._thread.join()
        self.sandbox.close()
        return in_time

    def _run(self) -> None:
        once = self.spec.get("restartPolicy") == "Never"
        [main] = self.spec["containers"]
        for container in [*self.spec.get("initContainers", ()), main]:
            while self._run_once(container) != 0 or (container is main and not once):
                if once or self._deleted.wait(RESTART_S):
                    return

    def _run_once(self, container: Manifest) -> int | None:
        with self._lock, self.log_path.open("ab") as log:
            if self._deleted.is_set():
                return None
            self._process = self._start(container, container["args"], log)
            self.starts += 1
        self.exit_code = self._process.wait()
        return self.exit_code

    def _start(
        self, container: Manifest, arguments: Sequence[str], log: Any, stdout: int | None = None
    ) -> subprocess.Popen[bytes]:
        assert "command" not in container, "the image's entry point is corgi"
        assert container["securityContext"]["readOnlyRootFilesystem"]
        source = self._cluster.images[container["image"]]
        environment = {"PYTHONPATH": str(source)} | self._environment(container)
        mounts = [Mount(source, str(source), read_only=False)] * (source != SOURCE) + [
            Mount(self._volumes[one["name"]], one["mountPath"], one.get("readOnly", False))
            for one in container.get("volumeMounts") or ()
        ]
        words = [sys.executable, "-m", "corgi", *(_expand(word, environment) for word in arguments)]
        user = self.spec["securityContext"]["runAsUser"]
        return self.sandbox.start(words, environment, mounts, log, user=user, stdout=stdout)

    def _environment(self, container: Manifest) -> dict[str, str]:
        found: dict[str, str] = {}
        for source in container.get("envFrom", ()):
            found |= self._cluster.secrets[source["secretRef"]["name"]]
        for entry in container.get("env") or ():
            match entry:
                case {"value": str(text)}:
                    found[entry["name"]] = _expand(text, found)
                case {"valueFrom": {"configMapKeyRef": {"name": name, "key": key, "optional": True}}}:
                    if value := self._cluster.manifests.get(("ConfigMap", name), {}).get("data", {}).get(key):
                        found[entry["name"]] = value
                case {"valueFrom": {"configMapKeyRef": {"name": name, "key": key}}}:
                    found[entry["name"]] = self._cluster.manifests["ConfigMap", name]["data"][key]
                case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['apps.kubernetes.io/pod-index']"}}}:
                    found[entry["name"]] = str(self.index)
                case _:
                    raise AssertionError(f"unknown kind of variable: {entry}")
        return found


class Kubernetes:
    """One namespace with one release. ``secrets`` holds text by name and key, and ``images`` source folders by name."""

    def __init__(self, folder: Path, *, ipv6: bool = False) -> None:
        self.folder = folder
        self.network = Network(folder / "network", ipv6=ipv6)
        self.secrets: dict[str, dict[str, str]] = {}
        self.images = {"corgi": SOURCE}
        self.manifests: Manifests = {}
        self.values: dict[str, Any] = {}
        self.pods: dict[str, Pod] = {}
        self.pending: set[str] = set()  # pods that cannot be scheduled
        self._numbers = itertools.count()
        (folder / "logs").mkdir()

    def close(self) -> None:
        for pod in self.pods.values():
            pod.signal(kill=True)
        for pod in self.pods.values():
            pod.join()
        self.network.close()

    # Helm

    def install(self, values: Mapping[str, Any], chart: Path = CHART) -> None:
        self.values = {"dnsCacheSeconds": 0} | dict(values)  # names are not cached here
        manifests = render(self.values, chart)
        self.run_hooks(manifests, "pre-install")
        self.apply(manifests)

    def upgrade(self, **changes: Any) -> None:
        """Run ``helm upgrade``. Raises JobFailedError if a hook fails, and then takes no further step."""
        manifests = render(self.values | changes)
        self.run_hooks(manifests, "pre-upgrade")
        self.values |= changes
        self.apply(manifests)
        self.run_hooks(manifests, "post-upgrade")

    def run_hooks(self, manifests: Manifests, event: str) -> None:
        for manifest in manifests.values():
            if event not in manifest["metadata"].get("annotations", {}).get("helm.sh/hook", "").split(","):
                continue
            if manifest["kind"] == "Secret":  # Helm would have found an existing one, and not rendered it
                self.secrets.setdefault(manifest["metadata"]["name"], manifest["stringData"])
            else:
                self.run_job(manifest)

    # Controllers

    def apply(self, manifests: Manifests) -> None:
        """Scale the StatefulSet, then replace its outdated pods from the last to the first."""
        old, new = (found.get(("StatefulSet", RELEASE), {}).get("spec") for found in (self.manifests, manifests))
        assert old is None or all(old[field] == new[field] for field in IMMUTABLE)
        self.manifests = manifests
        self.delete(*(pod for pod in self.nodes if pod.index > new["replicas"]))
        self.reconcile()
        for pod in reversed(self.nodes):
            if pod.template != new["template"]:
                self.delete(pod)
                self.reconcile()
                self.wait_until_ready()

    def reconcile(self) -> None:
        """Create the missing pods of the StatefulSet and the Deployments."""
        for (kind, name), manifest in self.manifests.items():
            if kind in ("StatefulSet", "Deployment"):
                first = manifest["spec"].get("ordinals", {}).get("start", 0)
                for number in range(first, first + manifest["spec"]["replicas"]):
                    if f"{name}-{number}" not in {*self.pods, *self.pending}:
                        self._create(f"{name}-{number}", template_of(manifest), number * (kind == "StatefulSet"))

    def run_job(self, manifest: Manifest) -> str:
        """Run a Job or a CronJob once, and return its log. Raises JobFailedError."""
        pod = self._create(f"{manifest['metadata']['name']}-{next(self._numbers)}", template_of(manifest))
        self.wait_for(lambda: pod.finished, f"the end of {pod.name}")
        self.delete(pod)
        if pod.exit_code != 0:
            raise JobFailedError(pod.log)
        return pod.log

    def delete(self, *pods: Pod, kill: bool = False) -> None:
        """Delete pods at once. They come back with ``reconcile``."""
        for pod in pods:
            pod.signal(kill=kill)
        late = [pod.name for pod in pods if not self.pods.pop(pod.name).join()]
        self._publish()
        assert not late, f"{late} did not stop within the grace period"

    def lose_volume(self, index: int) -> None:
        """Kill a pod and delete its volume."""
        self.delete(self.node(index), kill=True)
        shutil.rmtree(self.claim(f"data-{RELEASE}-{index}"))

    def claim(self, name: str) -> Path:
        """Return the folder of a PersistentVolumeClaim. It outlives its pod."""
        (self.folder / "claims" / name).mkdir(parents=True, exist_ok=True)
        return self.folder / "claims" / name

    def volume(self, pod: str, volume: Manifest) -> Path:
        if "persistentVolumeClaim" in volume:
            return self.claim(volume["persistentVolumeClaim"]["claimName"])
        source, folder = volume["secret"], self.folder / "secrets" / f"{pod}-{next(self._numbers)}"
        assert source.get("optional") or source["secretName"] in self.secrets, f"{pod} would wait for {source}"
        secret = self.secrets.get(source["secretName"], {})
        paths = {item["key"]: item["path"] for item in source.get("items", ())} or {key: key for key in secret}
        folder.mkdir(parents=True)
        for key in paths.keys() & secret.keys():
            (folder / paths[key]).write_text(secret[key])
        return folder

    def _create(self, name: str, template: Manifest, index: int = 0) -> Pod:
        self.pods[name] = Pod(self, name, template, index)
        self._publish()
        return self.pods[name]

    def _publish(self) -> None:
        names = []
        for (kind, name), service in self.manifests.items():
            full = f"{name}.{NAMESPACE}.svc.cluster.local"
            for pod in self.pods.values() if kind == "Service" else ():
                if service["spec"]["selector"].items() <= pod.labels.items():
                    names.append((pod.sandbox.address, [full, name, f"{name}.{NAMESPACE}", f"{name}.{NAMESPACE}.svc"]))
                    names += [(pod.sandbox.address, [f"{pod.name}.{full}"])] * bool(pod.index)
        self.network.publish(names)

    # Observing

    @property
    def nodes(self) -> list[Pod]:
        return sorted((pod for pod in self.pods.values() if pod.index), key=lambda pod: pod.index)

    def node(self, index: int) -> Pod:
        return self.pods[f"{RELEASE}-{index}"]

    def identity(self, index: int) -> dict[str, Any]:
        """Return node.json of a pod's volume, or nothing."""
        try:
            return dict(json.loads((self.claim(f"data-{RELEASE}-{index}") / "data" / "node.json").read_text()))
        except FileNotFoundError:
            return {}

    def incarnation(self, index: int) -> str | None:
        return self.identity(index).get("founding", {}).get("incarnation", {}).get("id")

    def wait_until_ready(self) -> None:
        for pod, kind in itertools.product(self.pods.values(), ("startupProbe", "livenessProbe", "readinessProbe")):
            self.wait_for(lambda pod=pod, kind=kind: pod.probe(kind), f"{kind} of {pod.name}")

    def wait_for(self, condition: Callable[[], T], what: str) -> T:
        def logs() -> str:
            return "".join(f"\n--- {pod.name}\n{pod.log[-1500:]}" for pod in self.pods.values())

        return eventually_sync(condition, lambda: f"waiting for {what}{logs()}")

    @contextlib.contextmanager
    def client(self, script: Path, files: Path, *arguments: str) -> Iterator[Callable[[str], Any]]:
        """Run a script in a pod of its own, with ``files`` at /files. Yield a function that exchanges a JSON line."""
        path, mounts = self.folder / "logs" / "client.log", [Mount(files, "/files"), Mount(script.parent, "/script")]
        words, pipe = [sys.executable, f"/script/{script.name}", *arguments], subprocess.PIPE
        with (
            contextlib.closing(Sandbox(self.network)) as sandbox,
            path.open("ab") as log,
            sandbox.start(words, {"PYTHONPATH": str(SOURCE)}, mounts, log, stdin=pipe, stdout=pipe) as process,
        ):

            def ask(line: str) -> Any:
                assert process.stdin is not None
                assert process.stdout is not None
                process.stdin.write(f"{line}\n".encode())
                process.stdin.flush()
                answer = process.stdout.readline()
                assert answer, path.read_text()[-3000:]
                return json.loads(answer)

            try:
                yield ask
            finally:
                process.kill()


def _expand(text: str, variables: Mapping[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda found: variables.get(found[1], found[0]), text)
