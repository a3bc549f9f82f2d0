"""The release "mq" of one scenario: its installation, its pods and its applications."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import yaml
from tools.kubernetes.images import PAUSE

import corgi
from real_kubernetes import guide
from real_kubernetes.operator_shell import NODES, Shell
from real_kubernetes.traffic import PARTITIONS, PASSWORD, TOPIC, USER, Access, Traffic
from waiting import PATIENCE_S

UPGRADING = "Change values or upgrade"
# Kubernetes would otherwise find no machine for the pods of several scenarios at once.
SMALL = {"resources": {"requests": {"cpu": "100m"}}}
# For scenarios whose subject is not the pause of a restart. Their clients may wait for the DNS cache instead.
QUICK = SMALL | {"dnsCacheSeconds": 0}
DNS_CACHE_S = 30
# For scenarios in which the hook must give up.
IMPATIENT = QUICK | {"jobs": {"timeout": "20s"}}

# Conditions for `kubectl wait`.
UNSCHEDULABLE = 'jsonpath={.status.conditions[?(@.type=="PodScheduled")].reason}=Unschedulable'
STARTED = "jsonpath={.status.containerStatuses[0].started}=true"
READY = "condition=Ready"


class Release:
    def __init__(self, shell: Shell, report: Callable[[str], None]) -> None:
        self.shell = shell
        self.report = report
        self.folder = shell.home / "mq"

    def install(self, **values: Any) -> None:
        """Install as the guide says, with these further values. Then create the applications' topic and user."""
        self.shell.run("\n".join(self.prepare(**values)))
        self.add_application()

    def prepare(self, **values: Any) -> list[str]:
        """Run the guide's installation up to `helm install`, add these values, and return the remaining commands."""
        commands = guide.block("Install", "helm install", source=self.shell.source)
        preparation, helm, rest = commands.partition("helm install")
        self.shell.run(preparation)
        self.set_values(**values)
        *install, status = (helm + rest).splitlines()
        if values.get("dnsCacheSeconds") == 0:  # the pods are ready while CoreDNS may still deny a late pod's name
            status = f"for _ in $(seq {DNS_CACHE_S}); do {status} && break; sleep 1; done; {status}"
        return [*install, status]

    def upgrade(self, options: str = "", **values: Any) -> str:
        """Edit the values, run the guide's upgrade with these further options, and return its output."""
        self.set_values(**values)
        return self.shell.run(f"{guide.block(UPGRADING)} {options} 2>&1")

    def refused_upgrade(self, **values: Any) -> str:
        """Check that the guide's upgrade fails with these values and changes no pod. Return its output."""
        self.set_values(**values)
        before = self.pod_ids()
        revision = self.revision()
        output = self.shell.refused(guide.block(UPGRADING))
        assert self.revision() == revision, output
        assert self.pod_ids() == before, output
        return output

    def set_values(self, **values: Any) -> None:
        """Replace these top-level keys in the values file."""
        path = self.folder / "values.yaml"
        path.write_text(yaml.safe_dump(self.values() | values))

    def values(self) -> dict[str, Any]:
        return yaml.safe_load((self.folder / "values.yaml").read_text())

    def await_rollout(self) -> None:
        self.shell.kubectl("rollout status statefulset/mq --timeout 5m")

    def await_pod(self, name: str, condition: str) -> None:
        for awaited in ("create", condition):
            self.shell.kubectl(f"wait pod/{name} --for '{awaited}' --timeout 5m")

    def revision(self) -> str:
        """Return the name of the pods' newest template."""
        return self.shell.get("statefulset mq")["status"]["updateRevision"]

    def pods(self) -> dict[str, Any]:
        return {pod["metadata"]["name"]: pod for pod in self.shell.get(f"pods --selector {NODES}")["items"]}

    def pod_ids(self) -> dict[str, str]:
        """Return an id for each pod, which changes when Kubernetes replaces it."""
        return {name: pod["metadata"]["uid"] for name, pod in self.pods().items()}

    @contextmanager
    def without_machine(self, pod: str, **labels: str) -> Iterator[None]:
        """Keep a new pod with this name and these labels Pending, by another pod's anti-affinity."""
        selector = {"matchLabels": {"statefulset.kubernetes.io/pod-name": pod} | labels}
        everywhere = [{"topologyKey": "kubernetes.io/os", "labelSelector": selector}]
        unprivileged = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
        spec = {
            "nodeName": "machine-1",
            "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": everywhere}},
            "securityContext": {"runAsNonRoot": True, "runAsUser": 1, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [{"name": "pause", "image": PAUSE, "securityContext": unprivileged}],
        }
        self.shell.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "obstacle"}, "spec": spec})
        try:
            yield
        finally:
            self.shell.kubectl("delete pod obstacle --grace-period 1")
            # The scheduler would try that pod again only after five minutes.
            self.shell.kubectl(f"delete pod --field-selector metadata.name={pod},spec.nodeName=")

    def administrator(self) -> Any:
        return corgi.connect_sync(profile=self.folder / "admin", connect_timeout=PATIENCE_S, request_timeout=PATIENCE_S)

    def add_application(self) -> None:
        with self.administrator() as mq:
            mq.topics.create(TOPIC, partitions=PARTITIONS, exist_ok=True)
            mq.users.add(USER, password=PASSWORD, publish=[TOPIC], consume=[TOPIC])

    def access(self, service: str = "mq-ready") -> Access:
        host = f"{service}.{self.shell.namespace}"
        return Access(f"{host}:7450", f"{host}:9092", self.folder / "admin/ca.crt")

    def traffic(self, access: Access | None = None) -> Traffic:
        return Traffic(access or self.access(), self.report)
