"""Leader failover with real Kafka clients."""

from pathlib import Path

import foreign
import pytest
from steady_clients import CLIENTS, run_through_failover

from process_cluster import ProcessCluster

pytestmark = pytest.mark.long


@pytest.mark.parametrize("client", foreign.each(CLIENTS))
def test_leader_kill_loses_and_duplicates_nothing(tmp_path: Path, client: str) -> None:
    with ProcessCluster(tmp_path, groups=4, kafka_port=0) as cluster:
        writer, reader, report = run_through_failover(cluster, client)
    assert report["failed"] == []
    numbers = list(range(report["sent"]))
    assert [number for number, _, _ in reader.seen] == numbers
    offsets = {number: offset for number, offset, _ in writer.seen}
    assert len(writer.seen) == len(offsets) == len(numbers)
    assert offsets == {number: offset for number, offset, _ in reader.seen}
