"""Nodes that start in pre-started Python interpreters."""

from pathlib import Path

import pytest

from corgi.lab.bench.warm_cluster import WarmCluster
from process_cluster import patient_options

pytestmark = pytest.mark.long


def test_nodes_use_prestarted_interpreters_that_end_with_the_cluster(tmp_path: Path) -> None:
    cluster = WarmCluster(patient_options(tmp_path, nodes=1, groups=1))
    cluster.warm(2)
    spare, used = cluster._waiting
    with cluster:
        assert cluster.node(1).pid == used.pid
    assert "listening" in cluster.node(1).log.read_text()
    assert (used.returncode, spare.returncode) == (0, -9)
