"""The longest pause of each Kafka client when its leader is killed: python benchmarks/kafka_failover.py [CLIENT ...]

Clients in other languages need `make clients`. The exit code is 1 if a pause exceeds its limit.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests" / "kafka"))

from steady_clients import CLIENTS, run_through_failover

from corgi.base.limits import SUSPICION_S
from process_cluster import ProcessCluster

PAUSE_S_MAX = 3.0
# It reads only in consumer groups, and does not ask other nodes about a dead coordinator (see the Kafka guide).
SLOW_READERS = {"kafkajs": 30.0}


def measure(client: str) -> bool:
    """Print the client's pauses, and return whether they are within their limits."""
    with (
        tempfile.TemporaryDirectory(prefix="corgi-failover-") as folder,
        ProcessCluster(Path(folder), groups=4, kafka_port=0, suspicion_ms=round(SUSPICION_S * 1000)) as cluster,
    ):
        writer, reader, _ = run_through_failover(cluster, client)
    publishing_s, reading_s = writer.longest_pause_s(), reader.longest_pause_s()
    print(f"{client:13} publishing {publishing_s * 1000:6.0f} ms   reading {reading_s * 1000:6.0f} ms")
    return publishing_s < PAUSE_S_MAX and reading_s < SLOW_READERS.get(client, PAUSE_S_MAX)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("clients", nargs="*", default=CLIENTS, help=", ".join(CLIENTS))
    within_limits = [measure(client) for client in parser.parse_args().clients]
    return 0 if all(within_limits) else 1


if __name__ == "__main__":
    sys.exit(main())
