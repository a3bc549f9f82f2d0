"""``corgi dev``: a local cluster for development and tests."""

import contextlib
import dataclasses
import itertools
import shutil
import signal
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
lazy from rich.panel import Panel
lazy from rich.table import Table

from corgi.base.cluster.address import KAFKA_PORT, LOOPBACK, NATIVE_PORT
from corgi.base.errors import CorgiError
from corgi.cli.exit_codes import Exit
from corgi.cli.messages.schema_registry import RegistryOption, decoder_for
from corgi.cli.output import OutputOption, print_json, stderr_console
from corgi.cli.terminal import say
lazy from corgi.cli.programs.dev_console import console
lazy from corgi.server.exposure import choose_exposure
lazy from corgi.server.local import LocalCluster, LocalOptions, stored
lazy from corgi.server.signals import HANGUP, STOP, UNUSED, handling

REPLICAS = 3
PUBLISHED_KAFKA_PORT = 19092
WATCH_S = 0.5  # interval between checks for exited nodes
SIGNAL_S = 0.05  # and for a signal


def dev(
    *,
    nodes: Annotated[int | None, Parameter(show_default=lambda _: "3")] = None,
    dir: Path | None = None,
    port: int | None = None,
    kafka_port: int | None = None,
    console_port: int | None = None,
    listen: str = LOOPBACK,
    allow_anonymous: Annotated[bool, Parameter(negative=())] = False,
    advertise: str | None = None,
    allow_host: Annotated[tuple[str, ...], Parameter(negative=(), show_default=False)] = (),
    published_kafka: str | None = None,
    published_kafka_port: int = PUBLISHED_KAFKA_PORT,
    schema_registry: RegistryOption = None,
    demo: Annotated[bool, Parameter(negative=())] = False,
    groups: int = 8,
    suspicion_ms: int = 150,
    output: OutputOption = "table",
) -> int:
    """Run a local cluster in the foreground, until Ctrl-C.

    Each node is a separate process, by default on the loopback interface. A node
    that exits is reported, but not restarted. The web console, the HTTP API and
    the SQS API are served too. Nothing requires a login.

    Examples:

    corgi dev
    corgi dev --nodes 1 --port 0

    # Explore the console with sample traffic
    corgi dev --demo

    # Keep the data between runs
    corgi dev --dir ./cluster

    # Grow or shrink that cluster to five nodes
    corgi dev --dir ./cluster --nodes 5

    # Serve other machines and containers too
    corgi dev --listen 0.0.0.0 --allow-anonymous

    JSON, one line when the cluster is ready: {"native": "host:port,…", "kafka":
    "host:port,…", "console": "http://host:port", "cluster", "nodes": [{"id",
    "pid", "native", "kafka", "dir", "log"}]}

    Parameters
    ----------
    nodes
        The number of nodes, 1 to 9, with up to three replicas per Paxos group.
        An existing cluster in --dir keeps its size by default.
        Shrinking drains the newest nodes and deletes their folders.
    dir
        The data folder. Default: a temporary folder that is removed on exit.
    port
        The first node's port; the others use the following ports. 0 picks free ports. Default: 7450 if it is free.
    kafka_port
        Like --port, for Kafka clients. Default: 9092 if it is free.
    console_port
        The console's port. Default: 7480, or a free port with --port 0. If it is taken, a free port is used.
    listen
        The IP address to listen on, without a port. 0.0.0.0 means all. Off the loopback, it needs --allow-anonymous.
    allow_anonymous
        Accept that anyone who reaches the ports can read, write and delete all data.
    advertise
        The host that the nodes give to clients. It must work on this machine too.
        Default: --listen or, for all addresses, that of this machine's host name.
    allow_host
        A further host name that HTTP and SQS clients use, such as the container's name. Repeatable.
    published_kafka
        The HOST:PORT at which a container's host publishes --published-kafka-port. It adds a Kafka listener that gives
        this address to its clients. Further nodes use the following ports.
    published_kafka_port
        The first node's port for that listener.
    demo
        Run sample producers and consumers, with failures, delays and a hot queue, in topics named shop.*.
    groups
        The number of Paxos groups.
    suspicion_ms
        How long a node may be silent before the others suspect that it has failed.
    """
    exposure = choose_exposure(
        listen,
        allow_anonymous=allow_anonymous,
        advertise=advertise,
        allowed_hosts=allow_host,
        published_kafka=published_kafka,
        published_kafka_port=published_kafka_port,
    )
    if exposure.is_open:
        say(f"warning: listening on {listen} without TLS or logins: anyone who reaches it can read and write all data")
    decoder_for(schema_registry)  # report a wrong URL now, not when the console is first opened
    with _folder(dir) as folder, _stop_signals() as stop:
        existing = stored(folder)
        before = len(existing.members) if existing is not None else 0
        nodes = (before or REPLICAS) if nodes is None else nodes
        options = LocalOptions(
            folder=folder,
            nodes=nodes,
            port=port or 0,
            kafka_port=kafka_port or 0,
            groups=groups,
            suspicion_ms=suspicion_ms,
            clock_hold_ms=0,  # a laptop sleeps
            program=("corgi", "server", "--no-exit-when-stuck"),  # nothing would restart the node
            replicas=REPLICAS,
            exposure=exposure,
        )
        if output != "json":
            say(
                "starting a cluster …"
                if before in (0, nodes)
                else f"resizing the cluster from {before} to {nodes} nodes …"
            )
        try:
            cluster = _start(options, port, kafka_port)
        except KeyboardInterrupt:
            return Exit.OK
        try:
            stop.awaited = True
            console_port = 0 if console_port is None and port == 0 else console_port
            with console(
                cluster.native, console_port, demo=demo, schema_registry=schema_registry, exposure=exposure
            ) as url:
                if output == "json":
                    print_json({**cluster.describe(), "console": url})
                else:
                    _welcome(cluster, url, kept=dir is not None)
                return _watch(cluster, stop)
        finally:
            cluster.stop(grace_s=3.0 if dir is not None else 0.0)


def _start(options: LocalOptions, port: int | None, kafka_port: int | None) -> LocalCluster:
    """Start the cluster. If no ports were given, use the default ports or, if they are taken, free ones."""
    natives = (NATIVE_PORT, 0) if port is None else (port,)
    kafkas = (KAFKA_PORT, 0) if port is None and kafka_port is None else (kafka_port or 0,)
    *tries, last = itertools.product(natives, kafkas)
    taken: dict[str, None] = {}
    for native, kafka in tries:
        cluster = LocalCluster(dataclasses.replace(options, port=native, kafka_port=kafka))
        try:
            cluster.start()
            break
        except CorgiError as error:
            if error.code != "port-in-use":
                raise
            taken[error.message] = None
    else:
        cluster = LocalCluster(dataclasses.replace(options, port=last[0], kafka_port=last[1]))
        cluster.start()
    for message in taken:
        say(f"{message}: free ports are used instead")
    return cluster


class _Stop:
    """Until ``awaited`` is set, a signal raises KeyboardInterrupt instead of setting ``requested``.

    This is not a ``threading.Event``: a signal handler that sets one deadlocks if it interrupts the wait for it.
    """

    awaited = requested = False

    def wait(self, timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        while not self.requested and time.monotonic() < deadline:
            time.sleep(SIGNAL_S)


def _watch(cluster: LocalCluster, stop: _Stop) -> int:
    """Report nodes that exit, until a signal arrives or no node is left."""
    while not stop.requested:
        for node, code in cluster.ended():
            how = f"signal {-code}" if code < 0 else f"exit code {code}"
            if not code and cluster.drop_if_removed(node):
                say(f"node {node.node} was removed from the cluster; its folder remains: {node.folder}")
                continue
            say(f"node {node.node} ended ({how}); start it again: corgi server --config {node.config}")
        if not (cluster.runs() or stop.requested):
            raise CorgiError("closed", "no node is left", hint=f"see the logs in {cluster.options.folder}")
        stop.wait(WATCH_S)
    return Exit.OK


def _welcome(cluster: LocalCluster, console_url: str, *, kept: bool) -> None:
    """Print the node table and first steps to stderr."""
    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in ("node", "pid", "address", "kafka", "folder"):
        table.add_column(column, overflow="fold")
    for node in cluster.nodes:
        table.add_row(str(node.node), str(node.pid), node.native, node.kafka, str(node.folder))
    console = stderr_console()
    console.print(Panel(table, title="[bold]Corgi[/] is up", title_align="left", expand=False))
    there = "" if cluster.nodes[0].port == NATIVE_PORT else f" --cluster {cluster.native}"
    say(f"Console: {console_url}")
    if cluster.options.exposure.is_open:
        say(f"Other machines and containers: {','.join(map(cluster.client_address, cluster.nodes))}")
    say("Try, in another terminal:")
    say(f"  corgi topic create hello --partitions 4{there}")
    say(f"  corgi sub hello --start earliest{there}")
    say(f"  echo world | corgi pub hello{there}")
    if len(cluster.nodes) > 2:
        say(f"  kill -9 {cluster.nodes[0].pid}      and see that nothing is lost")
    say(f"Ctrl-C stops the cluster; {'the data is kept' if kept else 'the data is deleted'}.")


@contextlib.contextmanager
def _folder(given: Path | None) -> Iterator[Path]:
    """Yield the given folder, or a temporary one that is removed afterwards."""
    if given is not None:
        yield given.absolute()
        return
    temporary = Path(tempfile.mkdtemp(prefix="corgi-dev-"))
    try:
        yield temporary
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


@contextlib.contextmanager
def _stop_signals() -> Iterator[_Stop]:
    """Yield a flag that SIGINT, SIGTERM, SIGQUIT and SIGHUP set. A second signal interrupts the shutdown."""
    stop = _Stop()

    def on_signal(number: int, frame: object) -> None:
        if stop.requested or not stop.awaited:
            raise KeyboardInterrupt
        stop.requested = True

    with handling((*STOP, *HANGUP), on_signal), handling(UNUSED, signal.SIG_IGN):
        yield stop
