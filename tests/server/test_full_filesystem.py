"""A cluster of real processes on a full file system, which recovers without any file being deleted manually."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from corgi import Verdict
from corgi.base.errors import IN_DOUBT_CODES, CorgiError
from corgi.client.blocking.corgi import Corgi, connect
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually_sync

pytestmark = [pytest.mark.long, pytest.mark.integration("root")]

ROOM_MIB = 48  # for three nodes with segments of 2 MiB
VALUE = os.urandom(100_000)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A small in-memory file system."""
    folder = tmp_path / "disk"
    folder.mkdir()
    options = ["-t", "tmpfs", "-o", f"size={ROOM_MIB}m", "corgi-test", str(folder)]
    subprocess.run(["mount", *options], check=True)
    try:
        yield folder
    finally:
        subprocess.run(["umount", str(folder)], check=True)


def publish(mq: Corgi, times: int) -> str:
    """Publish ``times`` messages, and return the first error code, or "" if there was no error."""
    try:
        for _ in range(times):
            mq.publish("t", VALUE)
    except CorgiError as error:
        return error.code
    return ""


def fill(mq: Corgi) -> None:
    """Publish until a message is refused. If a leader changes as the disks fill, the one before it ends in doubt."""
    code = publish(mq, 1000)
    assert (publish(mq, 1000) if code in IN_DOUBT_CODES else code) == "disk-full"


def full_nodes(mq: Corgi) -> int:
    return sum(bool(reply.counters["disk_full"]) for reply in mq.status())


def test_a_full_file_system_is_freed_by_shortening_retention(disk: Path) -> None:
    with (
        ProcessCluster(disk / "cluster", nodes=3, groups=2, program=("corgi.lab.chaos.node_process",)) as cluster,
        connect(cluster.native, publish_timeout="2s") as mq,
    ):
        mq.topics.create("t", partitions=2)
        fill(mq)
        eventually_sync(lambda: full_nodes(mq) >= 2)  # the third node may have free space left that it cannot use
        assert publish(mq, 1) == "disk-full"
        mq.topics.describe("t")
        cluster.kill_at_once(2)  # a node can restart even while the disk is full
        cluster.start_nodes([cluster.node(2)])
        eventually_sync(lambda: len(mq.status()) == 3)
        mq.topics.alter("t", retention_bytes=1_000_000)
        eventually_sync(lambda: full_nodes(mq) == 0)
        for _ in range(60):  # more than would fit unless space was freed
            eventually_sync(lambda: publish(mq, 1) == "")
        assert sum(mq.topics.offsets("t").values()) > 160
        assert not cluster.ended()


def run(cluster: ProcessCluster, command: str) -> subprocess.CompletedProcess[str]:
    words = [sys.executable, "-m", "corgi", *command.split(), "--cluster", cluster.native]
    return subprocess.run(words, input="message", capture_output=True, text=True, check=False, timeout=PATIENCE_S)


def test_an_operator_follows_the_guide_on_a_full_file_system(disk: Path) -> None:
    with (
        ProcessCluster(disk / "cluster", nodes=3, groups=2, program=("corgi.lab.chaos.node_process",)) as cluster,
        connect(cluster.native, publish_timeout="2s") as mq,
    ):
        mq.topics.create("t", partitions=1)
        mq.topics.create("jobs", queues=True, partitions=1)
        for key in "abc":
            mq.publish("jobs", b"job", key=key)
        fill(mq)
        jobs = mq.leases.receive("jobs", group="workers", wait=PATIENCE_S, lease="1h")
        verdicts = [Verdict(job.receipt, "retry" if number else "reject") for number, job in enumerate(jobs)]
        assert not any(mq.leases.settle("jobs", verdicts))
        codes = {finding["code"] for finding in mq.health()["findings"]}
        assert "disk-full" in codes
        assert "replicas-unknown" not in codes
        assert all("disk_full_in_s" in reply.counters for reply in mq.status())
        assert run(cluster, "topic trim t --before latest").returncode == 0
        eventually_sync(lambda: full_nodes(mq) == 0)
        eventually_sync(lambda: publish(mq, 1) == "")
