"""Compares Corgi with Python's job systems, and with three nodes of Kafka, NATS, Redis or RabbitMQ on this machine.

    python benchmarks/peers.py --install             one run against the job systems, Kafka and flows, in an hour
    python benchmarks/peers.py --install --write     also record it, and update the README and the performance page
    python benchmarks/peers.py --install --peers nats,redis --tests throughput,small,latency,jobs,gap
    python benchmarks/peers.py --install --peers job-systems --systems celery,dramatiq
    python benchmarks/peers.py --install --peers dbos,restate --rounds 5

The peer "job-systems" runs Celery, Dramatiq and Taskiq on Corgi and on Redis, and the SDK beside arq, SAQ and BullMQ.
It needs redis-server, and has its own workload (benchmarks/job_systems). The peer "dbos" runs flows of three steps,
and needs PostgreSQL. The peer "restate" runs five kinds of flows, and needs npm for --install. Both are in
benchmarks/flow_systems. The rest of this text is about the others.

Only Corgi and one peer run at a time. Kafka first works alone for --compile-minutes, because its JVM compiles for so
long. For each workload, both then warm up until their rounds agree, and take turns.
The peer "options" compares Corgi's TLS, queues and acks="leader" with its defaults. A broker that is not installed is
skipped, with a note on how to get it. Data goes to a temporary folder. On exit, including Ctrl-C, all started processes
are stopped and the folder is removed.

throughput  publish messages of 1 KiB for --seconds with one acknowledged call each, then read them all
small       the same with 100 B
shares      work off a backlog with three share consumers (Kafka)
awaited     200 publishes a second, each of which is awaited (Kafka)
steady      2,000 keyed messages a second from eight producers to one consumer (Kafka)
latency     time from a publish to its acknowledgement, one at a time without a pause
delivery    the same until a consumer has the message too (Kafka)
jobs        publish jobs of 100 B, then let three competing workers acknowledge each of them individually;
            Corgi also runs with ordered keys, and with a batch handler
retries     share consumers with failing jobs, and with a backlog of single messages (Kafka)
history     replay messages that were published one at a time, from the disk and the page cache (Kafka)
quiet       100 topics and 20 consumer groups, idle and with 100 messages a second (Kafka)
gap         the write pause when the leader is killed with SIGKILL, and whether anything is lost

docs/reference/performance.md has the method of the default workloads. For the others:

- Against NATS, Redis and RabbitMQ, Corgi uses its SDK and three partitions, and they use one stream or queue. Their
  workers fetch 1,000 jobs at a time. Each has the settings that its documentation recommends for durable data.
- Latency and delivery have one message of 100 B in flight.
- The history has messages of 200 B with 10,000 keys on 12 partitions. Its replay is timed from the assignment.
- Each quiet consumer group subscribes to 15 of the topics, which have six partitions.
- TLS covers the client's connections and those between nodes. With queues, messages go to 10,000 keys, and each is
  read with one handler call and one acknowledgement. acks="leader" shows the price of waiting for a majority.
"""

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
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.brokers import bounds, comparison, report, results
from benchmarks.brokers.cluster import TESTS, Cluster, PeerError, Way, output_of
from benchmarks.brokers.packages import Packages
from benchmarks.brokers.servers.corgi import KAFKA, LEADER, QUEUES, SDK, Corgi, CorgiTls
from benchmarks.brokers.servers.kafka import TunedKafka
from benchmarks.brokers.servers.nats import Nats
from benchmarks.brokers.servers.rabbitmq import RabbitMQ
from benchmarks.brokers.servers.redis import Redis
from benchmarks.brokers.turns import ROOT, Client, Plan, Turns
from benchmarks.flow_systems import restate_rounds
from benchmarks.flow_systems import rounds as flow_rounds
from benchmarks.flow_systems import tables as flow_tables
from benchmarks.job_systems import catalog, rounds, tables

import corgi
from corgi.lab.bench.target import file_system

PEERS: Mapping[str, type[Cluster]] = {
    "kafka": TunedKafka,
    "nats": Nats,
    "redis": Redis,
    "rabbitmq": RabbitMQ,
    "options": CorgiTls,
}
DEFAULT_TESTS = ("throughput", "shares", "awaited", "steady", "jobs", "gap")
PACKAGES = ROOT / "build" / "peers"
PAGE = Path("docs/reference/performance.md")
RESULTS = Path("benchmarks/results.json")
JOB_SYSTEMS = "job-systems"
JOB_RESULTS = Path("benchmarks/job_results.json")
FLOW_RESULTS = Path("benchmarks/flow_results.json")
RECORDED = [JOB_SYSTEMS, "kafka", restate_rounds.RESTATE, flow_rounds.DBOS]


def main() -> None:
    parser = arguments()
    options = parser.parse_args()
    if options.keep and options.peers is RECORDED:
        options.peers = ["kafka"]
    if options.keep and (len(options.peers) != 1 or "gap" in options.tests):
        parser.error("--keep needs exactly one peer, and no gap test, which kills a node")
    if options.write and (options.systems or not set(options.peers) <= set(RECORDED)):
        parser.error("--write records only Kafka, Restate, DBOS and all job systems; leave it out for others")
    if options.render:
        write(options.write or ROOT, load(options.write or ROOT))
        write_jobs(options.write or ROOT, load(options.write or ROOT, JOB_RESULTS))
        write_flows(options.write or ROOT, load(options.write or ROOT, FLOW_RESULTS))
        return
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    packages = Packages(options.packages.resolve())
    try:
        if options.install:
            packages.install(options.peers)
        own = {JOB_SYSTEMS: compare_jobs, flow_rounds.DBOS: compare_flows, restate_rounds.RESTATE: compare_restate}
        measured = [own[peer](options) if peer in own else compare(peer, options, packages) for peer in options.peers]
    except (subprocess.CalledProcessError, PeerError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit("interrupted; all started processes have been stopped")
    if not any(measured):
        sys.exit("error: nothing was measured")
    if options.write and (missing := comparison.missing(load(options.write))):
        sys.exit(f"error: the README lacks these rows: {'; '.join(missing)}\nhint: see the failed turns above")


def load(root: Path, path: Path = RESULTS) -> results.Run:
    return json.loads((root / path).read_text(encoding="utf-8"))


def write(root: Path, recorded: results.Run) -> None:
    """Replace the results file under ``root``, and the generated parts of the README and the performance page."""
    (root / RESULTS).write_text(results.dumps(recorded), encoding="utf-8")
    blocks = {root / "README.md": comparison.headline(recorded), root / PAGE: comparison.page(recorded)}
    for path, paragraphs in blocks.items():
        path.write_text(report.with_block(path.read_text(encoding="utf-8"), paragraphs), encoding="utf-8")


def write_jobs(root: Path, recorded: results.Run) -> None:
    """Like ``write``, for a run of the job systems."""
    (root / JOB_RESULTS).write_text(results.dumps(recorded), encoding="utf-8")
    for path, paragraphs in {root / "README.md": tables.headline(recorded), root / PAGE: tables.page(recorded)}.items():
        text = report.with_block(path.read_text(encoding="utf-8"), paragraphs, tables.BEGIN)
        path.write_text(text, encoding="utf-8")


def write_flows(root: Path, runs: Mapping[str, results.Run]) -> None:
    """Like ``write``, for the runs against Restate and DBOS."""
    (root / FLOW_RESULTS).write_text(results.dumps(runs), encoding="utf-8")
    blocks = {root / "README.md": flow_tables.headline(runs), root / PAGE: flow_tables.page(runs)}
    for path, paragraphs in blocks.items():
        text = report.with_block(path.read_text(encoding="utf-8"), paragraphs, flow_tables.BEGIN)
        path.write_text(text, encoding="utf-8")


def arguments() -> argparse.ArgumentParser:
    """Build the argument parser."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    peers = [JOB_SYSTEMS, flow_rounds.DBOS, restate_rounds.RESTATE, *PEERS]
    systems = list(dict.fromkeys(system.key for system in catalog.SYSTEMS))
    parser.add_argument("--peers", type=names_of(peers), default=RECORDED, help="of " + ",".join(peers))
    parser.add_argument("--systems", type=names_of(systems), default=[], help="only these of " + ",".join(systems))
    parser.add_argument("--tests", type=names_of(TESTS), default=list(DEFAULT_TESTS), help="of " + ",".join(TESTS))
    parser.add_argument("--rounds", type=int, default=3, help="recorded rounds of each workload")
    parser.add_argument("--seconds", type=float, default=3.0, help="publishing time per turn")
    parser.add_argument("--job-rounds", type=int, default=9, help="rounds of the job systems")
    parser.add_argument("--job-seconds", type=float, default=0.75, help="publishing time per turn of a job system")
    parser.add_argument("--minutes", type=float, default=15.0, help="time limit per peer, with start and warm-up")
    parser.add_argument("--compile-minutes", type=float, default=15.0, help="further time to warm up Kafka first")
    parser.add_argument("--synced", action="store_true", help="make every broker sync to disk before it acknowledges")
    parser.add_argument("--install", action="store_true", help="install the clients, NATS and Kafka first")
    parser.add_argument("--packages", type=Path, default=PACKAGES, help="folder for installed packages")
    parser.add_argument(
        "--write",
        type=Path,
        nargs="?",
        const=ROOT,
        metavar="CHECKOUT",
        help=f"after each workload, update {RESULTS}, the README and the performance page",
    )
    parser.add_argument("--render", action="store_true", help=f"only update the documents from {RESULTS}")
    parser.add_argument(
        "--keep",
        type=Path,
        metavar="FILE",
        help="at the end, write PEER=ADDRESSES=PIDS to FILE, and keep the warm peer running until SIGTERM or Ctrl-C",
    )
    return parser


def names_of(known: Sequence[str] | Mapping[str, object]) -> Any:
    """Return a parser for a comma-separated list of known names."""

    def names(text: str) -> list[str]:
        chosen = [name for name in text.split(",") if name]
        if wrong := [name for name in chosen if name not in known]:
            raise argparse.ArgumentTypeError(f"{', '.join(wrong)}: there are {', '.join(known)}")
        return chosen

    return names


def compare(peer: str, options: argparse.Namespace, packages: Packages) -> bool:
    """Make one run of Corgi and a peer. Return False if either cannot start, or if they measured nothing."""
    plan = Plan(options.tests, options.rounds, options.seconds, options.minutes, packages.python, time.monotonic())
    if PEERS[peer].compiles:
        plan = replace(plan, compile_minutes=options.compile_minutes)
    run: dict[str, Any] = {
        "began": time.strftime("%Y-%m-%d %H:%M:%S"),
        "machine": machine(os.getloadavg()[0]),
        "options": {
            name: getattr(options, name) for name in ("tests", "rounds", "seconds", "compile_minutes", "synced")
        },
        "finished": False,
    }
    with contextlib.ExitStack() as stack:
        folder = Path(tempfile.mkdtemp(prefix="corgi-peers-"))
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        try:
            theirs = stack.enter_context(running(PEERS[peer](folder / peer, packages, synced=options.synced)))
            ours = stack.enter_context(running(Corgi(folder / "corgi", packages, synced=options.synced)))
        except PeerError as error:
            tell(f"{peer} is left out: {error}")
            return False
        clients = [*((ours, way) for way in our_ways(peer)), (theirs, theirs.ways[0])]
        turns = Turns(clients, plan, tell)
        printed: set[str] = set()
        for test in turns.take():
            run["clients"] = {client[1].name: entry(client, turns) for client in clients}
            run["bound"] = turns.runs.get(bounds.NAME, {})
            lines = [line for line in comparison.summary(run) if line not in printed]
            tell("\n  ".join([f"{test} is finished", *lines]))
            printed.update(lines)
            if printed:
                record(options.write, run)
        if not printed:
            return False
        run["finished"] = True
        record(options.write, run)
        print(*comparison.tables(run), sep="\n\n", flush=True)
        if options.keep:
            ours.stop()
            keep(theirs, peer, options.keep)
    return True


def compare_jobs(options: argparse.Namespace) -> bool:
    """Make one run of the job systems. Return False if Redis or a client is missing. Raises PeerError."""
    if shutil.which("redis-server") is None:
        tell("the job systems are left out: there is no redis-server; on Debian: apt install redis-server")
        return False
    packages = options.packages.resolve()
    systems = [system for system in catalog.SYSTEMS if not options.systems or system.key in options.systems]
    if options.install:
        for system in systems:
            system.install(packages)
    if missing := [system.key for system in systems if system.packages and not system.folder(packages).is_dir()]:
        tell(f"the job systems are left out: {missing[0]} is not here; --install fetches it")
        return False
    redis = next(word[2:] for word in output_of("redis-server", "--version").split() if word.startswith("v="))
    run: dict[str, Any] = {
        "began": time.strftime("%Y-%m-%d %H:%M:%S"),
        "machine": machine(os.getloadavg()[0]),
        "versions": {catalog.CORGI: corgi.__version__, catalog.REDIS: redis},
        "clients": {system.key: system.versions(packages) for system in systems},
    }
    run["rounds"] = rounds.measure_all(systems, options.job_rounds, options.job_seconds, packages, tell)
    print(*tables.page(run), sep="\n\n", flush=True)
    if options.write:
        write_jobs(options.write, run)
    return True


def compare_flows(options: argparse.Namespace) -> bool:
    """Make one run of Corgi and DBOS. Return False if that or PostgreSQL is missing. Raises PeerError."""
    packages = options.packages.resolve()
    if flow_rounds.postgres_programs() is None:
        tell("DBOS is left out: there is no PostgreSQL; on Debian: apt install postgresql")
        return False
    if options.install:
        flow_rounds.install(packages)
    if not (packages / flow_rounds.DBOS).is_dir():
        tell("DBOS is left out: it is not here; --install fetches it")
        return False
    measure_flows(flow_rounds.DBOS, flow_rounds, options)
    return True


def compare_restate(options: argparse.Namespace) -> bool:
    """Make one run of Corgi and Restate. Return False if that is missing. Raises PeerError."""
    packages = options.packages.resolve()
    if options.install and shutil.which("npm"):
        restate_rounds.install(packages)
    if not restate_rounds.is_installed(packages):
        tell("Restate is left out: it is not here; --install fetches it, with npm")
        return False
    measure_flows(restate_rounds.RESTATE, restate_rounds, options)
    return True


def measure_flows(key: str, peer: ModuleType, options: argparse.Namespace) -> None:
    """Make one run with a module of ``flow_systems``, print it, and record it if requested. Raises PeerError."""
    packages = options.packages.resolve()
    run: dict[str, Any] = {
        "began": time.strftime("%Y-%m-%d %H:%M:%S"),
        "machine": machine(os.getloadavg()[0]),
        "version": corgi.__version__,
        "peer": peer.title(packages),
    }
    measure = partial(peer.measure, seconds=options.seconds, packages=packages)
    run["rounds"] = flow_rounds.take_turns(run["peer"], measure, options.rounds, tell)
    print(*flow_tables.page({key: run}), sep="\n\n", flush=True)
    if options.write:
        write_flows(options.write, {**load(options.write, FLOW_RESULTS), key: run})


def our_ways(peer: str) -> list[Way]:
    """Return Corgi's clients for a comparison. Against Kafka, the SDK runs only where the documents quote it."""
    if peer == "kafka":
        return [SDK._replace(tests=("jobs", "gap")), KAFKA]
    if peer == "options":
        return [SDK._replace(tests=QUEUES.tests), QUEUES, LEADER]
    return [SDK]


def record(root: Path | None, run: results.Run) -> None:
    if root is not None:
        write(root, run)


@contextlib.contextmanager
def running(cluster: Cluster) -> Iterator[Cluster]:
    """Start a cluster, and stop it at the end. Raises PeerError."""
    try:
        if why := cluster.missing():
            raise PeerError(why)
        tell(f"starting {cluster.folder.name}")
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


def keep(cluster: Cluster, name: str, path: Path) -> None:
    """Describe a cluster in a file for other load generators, and wait for a signal."""
    nodes = cluster.nodes(cluster.ways[0])
    path.write_text(f"{name}={','.join(nodes)}={','.join(map(str, nodes.values()))}\n", encoding="utf-8")
    tell(f"{name} keeps running, as {path} describes; stop it with: kill {os.getpid()}")
    try:
        signal.pause()
    finally:
        path.unlink(missing_ok=True)


def entry(client: Client, turns: Turns) -> dict[str, Any]:
    """Return a client's part of a run."""
    cluster, way = client
    return {
        "version": cluster.version(),
        "library": way.library,
        "variant": way.variant,
        "acknowledged": cluster.acknowledged(),
        "settings": list(cluster.settings()),
        "rounds": turns.runs.get(way.name, {}),
        "warm_ups": turns.warm_ups.get(way.name, {}),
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
