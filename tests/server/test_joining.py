"""A new node joins a running cluster and replaces a node that leaves, without data loss."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from corgi.base.errors import CorgiError
from corgi.client.blocking.corgi import connect
from corgi.server.ports import reserve_free
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long


@contextmanager
def server(*flags: str) -> Iterator[dict[str, object]]:
    """Run a node in its own process, and yield the JSON line that it prints once it is listening."""
    command = [sys.executable, "-m", "corgi", "server", *flags, "--output", "json", "--stop-with-stdin"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            told = process.stdout.readline()
            assert told, "the node exited immediately"
            yield json.loads(told)
        finally:
            process.stdin.close()
            process.wait(PATIENCE_S)


def test_a_machine_joins_and_another_one_leaves(tmp_path: Path) -> None:
    ports = reserve_free(1)
    place, data = f"127.0.0.1:{ports.ports[0]}", str(tmp_path / "new")
    with (
        ProcessCluster(tmp_path / "old", nodes=3, groups=3) as cluster,
        connect(cluster.native) as mq,
    ):
        mq.topics.create("t", partitions=6)
        mq.publish_many("t", [b"%d" % number for number in range(600)]).raise_first()
        assert [one.node for one in mq.nodes.list()] == [1, 2, 3]
        word = mq.nodes.invite()
        with server("--join", cluster.native, "--token", word, "--listen", place, "--data", data) as told:
            assert told["node"] == 4
            eventually_sync(lambda: any(one.node == 4 and one.groups and not one.coming for one in mq.nodes.list()))
            with pytest.raises(CorgiError, match="join token is unknown"), connect(cluster.native) as other:
                join_again(other, word)
            mq.nodes.drain(2)
            eventually_sync(lambda: not next(one for one in mq.nodes.list() if one.node == 2).groups)
            cluster.kill(2)
            mq.nodes.remove(2)
            assert [one.node for one in mq.nodes.list()] == [1, 3, 4]
            cluster.kill(1)  # now a majority needs the new node
            mq.publish_many("t", [b"more"] * 60).raise_first()
        with server("--listen", place, "--data", data) as told, connect(place) as late:
            assert told["node"] == 4
            late.publish_many("t", [b"last"] * 6).raise_first()
            assert sum(1 for _ in late.replay("t")) == 666
    ports.release()


def join_again(mq: object, word: str) -> None:
    """Try to join with a token that was already used, as a second machine would."""
    from corgi.wire.node_messages import JoinCluster

    place = ("127.0.0.1", 9)
    request = JoinCluster(word, b"another disk 16b", place, place)
    mq._thread.call(lambda: mq.nodes._nodes.join(request))  # type: ignore[attr-defined]


def test_join_needs_a_token(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "corgi", "server", "--join", "127.0.0.1:9", "--data", str(tmp_path / "new")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert done.returncode != 0
    assert "needs a join token" in done.stderr
    assert "corgi node invite" in done.stderr
