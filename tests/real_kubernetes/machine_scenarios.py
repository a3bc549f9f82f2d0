"""Maintenance and faults of the machines and the volumes."""

from real_kubernetes.chart_release import QUICK, READY, UNSCHEDULABLE, Release


def test_drain_all_machines_in_turn(release: Release) -> None:
    """Only the disruption budget paces the drains, as in the upgrade of a node pool. All values are the guide's."""
    release.install()
    shell = release.shell
    before = release.pod_ids()
    # The pods of other scenarios stay.
    ours = f"--pod-selector controller-revision-hash={release.revision()}"
    occupied = sorted(pod["spec"]["nodeName"] for pod in release.pods().values())
    # The empty machines come first, as the new ones of a pool, so that each pod moves once.
    machines = sorted((node["metadata"]["name"] for node in shell.get("nodes")["items"]), key=occupied.count)
    with release.traffic():
        for machine in machines:
            try:
                shell.run(f"kubectl drain {machine} --timeout 5m {ours}")
            finally:
                shell.run(f"kubectl uncordon {machine}")
        release.await_rollout()
    assert not set(before.values()) & set(release.pod_ids().values())


def test_lost_volume_is_replaced(release: Release) -> None:
    release.install(**QUICK)
    with release.traffic(release.access("mq")) as traffic:
        with release.without_machine("mq-2"):
            release.shell.kubectl("delete pvc/data-mq-2 pod/mq-2")
            release.await_pod("mq-2", UNSCHEDULABLE)
            traffic.await_progress(logins=5)
        release.await_pod("mq-2", READY)
    assert "cluster recover" not in release.shell.kubectl("logs mq-2")
