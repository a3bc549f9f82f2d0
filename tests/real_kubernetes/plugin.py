"""The scenarios' fixtures, and the table of their figures. pytest must run inside the cluster's network."""

import os
import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest

from real_kubernetes.chart_release import Release
from real_kubernetes.operator_shell import Shell

FIGURE = "figure"
# It stays in the scenario's temporary folder if the scenario fails.
SAVE_STATE = """
kubectl --namespace prod get pods --output wide
kubectl --namespace prod get events --sort-by lastTimestamp > ~/events.log
for pod in $(kubectl --namespace prod get pods --output name); do
    kubectl --namespace prod logs $pod > ~/${pod#pod/}.log 2>&1 || true
done
"""


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    """A shell for a new namespace with the pod security level "restricted"."""
    shell = Shell(f"prod-{secrets.token_hex(3)}", tmp_path)
    shell.run("kubectl create namespace prod")
    shell.run("kubectl label namespace prod pod-security.kubernetes.io/{enforce,warn}=restricted")
    yield shell
    print(shell.run(SAVE_STATE), f"The events and the pods' logs are in {tmp_path}.")  # noqa: T201 - shown on failure
    shell.run("kubectl delete namespace prod --wait=false")
    shell.kubectl("delete statefulsets,jobs,pods --all --grace-period 1")


@pytest.fixture
def release(shell: Shell, request: pytest.FixtureRequest) -> Release:
    """A release that is not installed yet."""
    return Release(shell, lambda line: request.node.user_properties.append((FIGURE, line)))


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Show a failure at once, because the run is long."""
    if report.failed and "PYTEST_XDIST_WORKER" not in os.environ:
        print(f"\n{report.longreprtext}", flush=True)  # noqa: T201


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    terminalreporter.section("figures")
    reports = [*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")]
    for report in sorted(reports, key=lambda report: report.start):
        terminalreporter.line(f"{report.head_line}: {report.outcome} in {report.duration:.0f} s")
        for name, line in report.user_properties:
            if name == FIGURE:
                terminalreporter.line(f"  {line}")
    terminalreporter.line(
        "In a drain and a rolling upgrade, the target for the slowest publish is 2 s on a quiet machine."
    )
