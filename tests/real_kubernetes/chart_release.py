"""The release "mq" of one scenario: its installation, its pods and its applications."""

from collections.abc import Callable
from typing import Any

import yaml

import corgi
from real_kubernetes import guide
from real_kubernetes.operator_shell import NODES, Shell
from real_kubernetes.traffic import PARTITIONS, PASSWORD, TOPIC, USER, Access, Traffic


class Release:
    def __init__(self, shell: Shell, report: Callable[[str], None]) -> None:
        self.shell = shell
        self.report = report
        self.folder = shell.home / "mq"

    def install(self) -> None:
        """Install as the guide says, and wait for the pods."""
        commands = guide.block("Install", "helm install", source=self.shell.source)
        # The guide of 0.7.0 does not wait before it runs a command in a pod.
        self.shell.run(commands.partition("kubectl --namespace prod exec")[0])
        self.await_rollout()

    def await_rollout(self) -> None:
        self.shell.kubectl("rollout status statefulset/mq --timeout 5m")

    def pods(self) -> dict[str, Any]:
        return {pod["metadata"]["name"]: pod for pod in self.shell.get(f"pods --selector {NODES}")["items"]}

    def pod_ids(self) -> dict[str, str]:
        """Return an id for each pod, which changes when Kubernetes replaces it."""
        return {name: pod["metadata"]["uid"] for name, pod in self.pods().items()}

    def set_values(self, **values: Any) -> None:
        """Edit the values file."""
        path = self.folder / "values.yaml"
        path.write_text(yaml.safe_dump(yaml.safe_load(path.read_text()) | values))

    def access(self, service: str = "mq") -> Access:
        host = f"{service}.{self.shell.namespace}"
        return Access(f"{host}:7450", f"{host}:9092", self.folder / "admin/ca.crt")

    def add_application(self) -> None:
        """Create the applications' topic and user."""
        with corgi.connect_sync(profile=self.folder / "admin", connect_timeout="1m", request_timeout="1m") as mq:
            mq.topics.create(TOPIC, partitions=PARTITIONS, exist_ok=True)
            mq.users.add(USER, password=PASSWORD, publish=[TOPIC], consume=[TOPIC])

    def traffic(self, access: Access | None = None) -> Traffic:
        return Traffic(access or self.access(), self.report)
