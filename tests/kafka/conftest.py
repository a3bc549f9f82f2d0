"""A cluster of three real nodes for Kafka's own clients. A module's tests share it and use their own topics."""

import gc
import itertools
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from process_cluster import ProcessCluster

_numbers = itertools.count(1)


class SharedCluster:
    """Starts a new cluster after a test has killed a node.

    Leadership returns to a restarted node five seconds later, which would surprise whichever test is running then.
    """

    def __init__(self, folders: pytest.TempPathFactory, stack: ExitStack) -> None:
        self._folders = folders
        self._stack = stack
        self._cluster: ProcessCluster | None = None
        self._pids: list[int] = []

    def get(self) -> ProcessCluster:
        if self._cluster is None or self._pids != [node.pid for node in self._cluster.nodes]:
            self._stack.close()
            self._cluster = self._stack.enter_context(
                ProcessCluster(self._folders.mktemp("kafka") / "cluster", nodes=3, groups=4, kafka_port=0)
            )
            self._pids = [node.pid for node in self._cluster.nodes]
        return self._cluster


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedCluster]:
    with ExitStack() as stack:
        yield SharedCluster(tmp_path_factory, stack)
        gc.collect()  # a librdkafka client reconnects until it is freed


@pytest.fixture
def cluster(shared_cluster: SharedCluster) -> ProcessCluster:
    return shared_cluster.get()


@pytest.fixture
def topic() -> str:
    """A name that no other test uses."""
    return f"topic-{next(_numbers)}"
