"""Growing and shrinking. The clients use the Service "mq", which also lists the pods that have not joined yet."""

from concurrent.futures import ThreadPoolExecutor

from real_kubernetes import guide
from real_kubernetes.chart_release import QUICK, STARTED, UNSCHEDULABLE, Release

FIVE_NODES = guide.values("Grow or shrink")
# With the DNS cache, the empty pod is among the Service's addresses for most of these.
LOGINS_WHILE_PENDING = 45


def count_nodes(release: Release) -> int:
    with release.administrator() as mq:
        return len(mq.nodes.list())


def test_grow_and_shrink(release: Release) -> None:
    release.install(**QUICK)
    founders = release.pod_ids()
    with release.traffic(release.access("mq")):
        release.upgrade(**FIVE_NODES)
        assert count_nodes(release) == 5
        release.upgrade(nodes=3)
        assert count_nodes(release) == 3
    assert release.pod_ids() == founders


def test_grow_with_a_pending_pod(release: Release) -> None:
    """The pods join in order, so the fifth runs with an empty volume for as long as the fourth is Pending."""
    release.install(**QUICK)
    with release.traffic(release.access("mq")) as traffic, ThreadPoolExecutor() as threads:
        with release.without_machine("mq-4"):
            upgrade = threads.submit(release.upgrade, **FIVE_NODES)
            release.await_pod("mq-4", UNSCHEDULABLE)
            release.await_pod("mq-5", STARTED)
            traffic.await_progress(logins=LOGINS_WHILE_PENDING)
        upgrade.result()
    assert count_nodes(release) == 5
    for pod in ("mq-4", "mq-5"):
        assert "cluster recover" not in release.shell.kubectl(f"logs {pod}")
