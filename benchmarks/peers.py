"""Compares Corgi with Kafka, NATS, Redis and RabbitMQ, using three nodes of each on this machine.

    python benchmarks/peers.py --install                         install missing packages and measure all
    python benchmarks/peers.py --peers kafka,nats --rounds 1 --seconds 2 --tests throughput,latency
    python benchmarks/peers.py --install --write                 also update the README and the performance page

All clusters run at once and the clients take turns, and ratios are taken within a round. A broker that is not installed
is skipped, with a note on how to get it. Data goes to a temporary folder. On exit, including Ctrl-C, all started
processes are stopped and the folder is removed.

throughput  publish for --seconds with one acknowledged call per message, then read it all, at 100 B and 1 KiB
latency     time from a publish to its acknowledgement, one at a time
delivery    the same until a consumer has the message too (Corgi and Kafka)
jobs        publish jobs of 100 B, then let three competing workers acknowledge each of them individually;
            Corgi also runs with ordered keys, and with a batch handler
shares      work off backlogs with the same share consumers, also of single messages (Corgi and Kafka)
history     replay messages that were published one at a time, from the disk and the page cache (Corgi and Kafka)
steady      end-to-end latency of 2,000 keyed messages a second from eight producers (Corgi and Kafka)
gap         the write outage when the leader is killed with SIGKILL, and whether anything is lost
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import platform
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.brokers import bounds, report
from benchmarks.brokers.cluster import TESTS, Cluster, PeerError
from benchmarks.brokers.packages import Packages
from benchmarks.brokers.servers.corgi import Corgi, CorgiTls
from benchmarks.brokers.servers.kafka import Kafka
from benchmarks.brokers.servers.nats import Nats
from benchmarks.brokers.servers.rabbitmq import RabbitMQ
from benchmarks.brokers.servers.redis import Redis
from benchmarks.brokers.turns import ROOT, Plan, Runs, Turns

from corgi.bench.target import file_system

PEERS: Mapping[str, type[Cluster]] = {"kafka": Kafka, "nats": Nats, "redis": Redis, "rabbitmq": RabbitMQ}
OURS: Mapping[str, type[Cluster]] = {"corgi-tls": CorgiTls, "corgi": Corgi}
PACKAGES = ROOT / "build" / "peers"
PAGE = Path("docs/reference/performance.md")


def main() -> None:
    options = arguments().parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        document = json.loads(options.figures.read_text(encoding="utf-8")) if options.figures else measure(options)
    except (PeerError, subprocess.CalledProcessError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit("interrupted; all started processes have been stopped")
    if options.json:
        options.json.write_text(json.dumps(document, indent=1) + "\n", encoding="utf-8")
    tables = (report.figures_table, report.peers_table, report.options_table, report.method)
    print(*filter(None, (table(document) for table in tables)), sep="\n\n")
    if options.write:
        write(options.write, document)


def write(root: Path, document: report.Document) -> None:
    """Replace the generated parts of the README and of the performance page under ``root``, and the chart."""
    picture = (root / PAGE).with_suffix(".svg")
    picture.parent.mkdir(parents=True, exist_ok=True)
    picture.write_text(report.chart(document), encoding="utf-8")
    blocks = {root / "README.md": report.headline(document), root / PAGE: report.comparison(document, picture.name)}
    for path, paragraphs in blocks.items():
        text = path.read_text(encoding="utf-8") if path.exists() else ""
        path.write_text(report.with_block(text, paragraphs), encoding="utf-8")


def arguments() -> argparse.ArgumentParser:
    """Build the argument parser."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers", type=names_of(PEERS), default=list(PEERS), help="of " + ",".join(PEERS))
    parser.add_argument("--tests", type=names_of(TESTS), default=list(TESTS), help="of " + ",".join(TESTS))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="publishing time per run")
    parser.add_argument("--minutes", type=float, default=15.0, help="time limit; no round starts that would exceed it")
    parser.add_argument("--synced", action="store_true", help="make every broker sync to disk before it acknowledges")
    parser.add_argument("--install", action="store_true", help="install the clients, NATS and Kafka first")
    parser.add_argument("--packages", type=Path, default=PACKAGES, help="folder for installed packages")
    parser.add_argument("--json", type=Path, help="write every run's figures to this file")
    parser.add_argument(
        "--write", type=Path, nargs="?", const=ROOT, metavar="CHECKOUT", help="update the README, page and chart"
    )
    parser.add_argument("--figures", type=Path, help="report the --json file of an earlier run instead of measuring")
    return parser


def names_of(known: Sequence[str] | Mapping[str, object]) -> Any:
    """Return a parser for a comma-separated list of known names."""

    def names(text: str) -> list[str]:
        chosen = [name for name in text.split(",") if name]
        if wrong := [name for name in chosen if name not in known]:
            raise argparse.ArgumentTypeError(f"{', '.join(wrong)}: there are {', '.join(known)}")
        return chosen

    return names


def measure(options: argparse.Namespace) -> dict[str, Any]:
    """Start the clusters, measure, stop them, and return the results document."""
    packages = Packages(options.packages.resolve())
    if options.install:
        packages.install(options.peers)
    load, began = os.getloadavg()[0], time.monotonic()
    with clusters_of(options, packages) as (clusters, left_out):
        plan = Plan(options.tests, options.rounds, options.seconds, options.minutes, packages.python, began)
        runs = Turns(clusters, plan, tell).take()
        return {
            "date": time.strftime("%Y-%m-%d"),
            "machine": machine(load),
            "options": {name: getattr(options, name) for name in ("tests", "rounds", "seconds", "synced")},
            "peers": [entry for cluster in clusters for entry in entries(cluster, runs)],
            "bound": runs.get(bounds.NAME, {}),
            "left_out": left_out,
        }


@contextlib.contextmanager
def clusters_of(options: argparse.Namespace, packages: Packages) -> Iterator[tuple[list[Cluster], dict[str, str]]]:
    """Start all available clusters. Yield them, and the reasons why others were skipped."""
    folder = Path(tempfile.mkdtemp(prefix="corgi-peers-"))
    clusters: list[Cluster] = []
    left_out: dict[str, str] = {}
    try:
        for name in (*OURS, *options.peers):
            kind = {**OURS, **PEERS}[name]
            cluster = kind(folder / name, packages, synced=options.synced)
            why = cluster.missing()
            if not why:
                tell(f"starting {name}")
                clusters.append(cluster)
                why = started(cluster)
            if why:
                tell(f"{name} is left out: {why}")
                left_out[name] = why.splitlines()[0]
        yield [cluster for cluster in clusters if cluster.folder.name not in left_out], left_out
    finally:
        for cluster in clusters:
            cluster.stop()
        shutil.rmtree(folder, ignore_errors=True)


def started(cluster: Cluster) -> str:
    """Start a cluster. Return "" on success, else the error."""
    try:
        cluster.start()
    except PeerError as error:
        cluster.stop()
        return str(error)
    return ""


def entries(cluster: Cluster, runs: Mapping[str, Runs]) -> Iterator[dict[str, Any]]:
    """Yield the report entry for each of a cluster's clients."""
    for way in cluster.ways:
        yield {
            "name": way.name,
            "version": cluster.version(),
            "library": way.library,
            "variant": way.variant,
            "acknowledged": cluster.acknowledged(),
            "settings": list(cluster.settings()),
            "runs": runs.get(way.name, {}),
        }


def machine(load: float) -> dict[str, Any]:
    """Describe the machine. ``load`` is the load average of the minute before the benchmark."""
    told = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    names = [line.partition(":")[2].strip() for line in told if line.startswith("model name")]
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return {
        "processor": names[0] if names else platform.machine(),
        "cores": os.cpu_count(),
        "memory_gb": round(memory / 1e9),
        "system": f"{platform.system()} {platform.release()}",
        "python": platform.python_version(),
        "file_system": file_system(Path(tempfile.gettempdir())),
        "load_before": round(load, 2),
    }


def tell(text: str) -> None:
    """Print progress to stderr."""
    print(time.strftime("%H:%M:%S"), text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
