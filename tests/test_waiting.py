"""The helpers that tests wait with."""

import signal
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

import corgi
from process_cluster import ProcessCluster
from waiting import eventually, eventually_sync


async def test_the_first_true_result_is_returned() -> None:
    results = [None, 0, "found"]
    assert await eventually(AsyncMock(side_effect=results)) == "found"
    assert await eventually(Mock(side_effect=results)) == "found"
    assert eventually_sync(Mock(side_effect=results)) == "found"


async def test_a_failed_assertion_is_not_retried() -> None:
    results = [AssertionError("a real bug"), True]
    with pytest.raises(AssertionError, match="a real bug"):
        await eventually(Mock(side_effect=results))
    with pytest.raises(AssertionError, match="a real bug"):
        eventually_sync(Mock(side_effect=results))


def test_a_failure_shows_the_result_and_the_explanation() -> None:
    with pytest.raises(AssertionError, match=r"still \[\] after 0 s\nthe log"):
        eventually_sync(list, lambda: "the log", timeout_s=0)


def test_the_condition_is_checked_after_the_deadline() -> None:
    assert eventually_sync(lambda: "found", timeout_s=-1) == "found"


@pytest.mark.long
def test_kill_waits_for_a_lagging_follower(tmp_path: Path) -> None:
    with ProcessCluster(tmp_path, groups=1) as cluster, ThreadPoolExecutor(1) as thread:
        with corgi.connect_sync(cluster.native) as mq:
            mq.topics.create("t", partitions=1)
            leader = mq.topics.describe("t").partitions[0].leader
            lagging, other = (node for node in cluster.nodes if node.node != leader)
            lagging.process.send_signal(signal.SIGSTOP)
            mq.publish("t", b"acknowledged")
        killing = thread.submit(cluster.kill, leader, other.node)
        finished_early = wait([killing], timeout=0.3).done
        lagging.process.send_signal(signal.SIGCONT)
        killing.result()
        assert not finished_early
        assert any(b"acknowledged" in segment.read_bytes() for segment in (lagging.folder / "wal").iterdir())
