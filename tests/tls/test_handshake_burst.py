"""A burst of TLS handshakes at real node processes."""

import asyncio
from pathlib import Path

import pytest

from corgi.lab.bench.tls import TlsCluster, handshake_burst
from process_cluster import patient_options

pytestmark = pytest.mark.long


@pytest.mark.campaign
def test_a_thousand_simultaneous_handshakes_change_no_leader(tmp_path: Path) -> None:
    with TlsCluster(patient_options(tmp_path, groups=3, suspicion_ms=500)) as cluster:
        result = asyncio.run(handshake_burst(cluster, 1000))
    assert result["answered"] > 0
    assert result["leader_changes"] == 0
