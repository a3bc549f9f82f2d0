"""Maintenance of the machines."""

from real_kubernetes.chart_release import Release


def test_drain_all_machines_in_turn(installed: Release) -> None:
    """Only the disruption budget paces the drains, as in the upgrade of a node pool."""
    shell = installed.shell
    before = installed.pod_ids()
    # This selects the pods of one namespace, so that other releases in a kept cluster stay.
    revision = shell.get("statefulset mq")["status"]["currentRevision"]
    with installed.traffic():
        for machine in shell.run("kubectl get nodes --output name").split():
            try:
                shell.run(f"kubectl drain {machine} --timeout 5m --pod-selector controller-revision-hash={revision}")
            finally:
                shell.run(f"kubectl uncordon {machine}")
        installed.await_rollout()
    assert not set(before.values()) & set(installed.pod_ids().values())
