"""``corgi server``: run one node."""

import os
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal
lazy import asyncio

from cyclopts import Parameter

from corgi.base.errors import CorgiError
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_value
from corgi.cli.programs.config_flags import NO_FLAGS, ConfigFlags
from corgi.cli.terminal import say
lazy import corgi
lazy from corgi.server.assemble import Mode, check_certificate
lazy from corgi.server.config import ServerConfig, check, gather, warnings_of
lazy from corgi.server.example import example_config as example
lazy from corgi.server.joining import Entry, check_identity, check_newcomer, join, remembered
lazy from corgi.server.processes import Machine, run_processes
lazy from corgi.server.reachability import alone
lazy from corgi.server.relocation import relocated
lazy from corgi.server.run import run_node
lazy from corgi.server.runtime.folder import holds_node
lazy from corgi.server.signals import daemon_signals


def server(
    *,
    config: Path | None = None,
    bootstrap: Annotated[bool, Parameter(negative=())] = False,
    bootstrap_if_empty: Annotated[bool, Parameter(negative=())] = False,
    rejoin: Annotated[bool, Parameter(negative=())] = False,
    join: str | None = None,
    token: str = "",
    label: str = "",
    advertise: str = "",
    processes: int | None = None,
    accept_loss: Literal["votes", "memory", "values"] | None = None,
    example_config: Annotated[bool, Parameter(negative=())] = False,
    check_config: Annotated[bool, Parameter(negative=())] = False,
    keys: Annotated[ConfigFlags, Parameter(name="*")] = NO_FLAGS,
    stop_with_stdin: Annotated[bool, Parameter(show=False, negative=())] = False,
    output: OutputOption = "table",
) -> int:
    """Run one node until SIGTERM or Ctrl-C.

    A stopping node first hands over leadership of its Paxos groups. A second
    signal stops it immediately. SIGHUP is ignored, unless the terminal has
    closed. The log goes to stderr.

    Examples:

    corgi server --example-config > node-1.toml

    # First start of each node of a new cluster
    corgi server --config node-1.toml --bootstrap

    # Every later start
    corgi server --config node-1.toml

    # After the node's disk was lost, while the other nodes are running
    corgi server --config node-1.toml --rejoin

    # Add a node, with a token from corgi node invite
    corgi server --join a:7450 --token TOKEN --listen d:7450 --data /var/lib/corgi

    # Use four cores
    corgi server --config node-1.toml --processes 4

    JSON, one line when a node is listening: {"node", "pid", "native", "kafka",
    "cluster", "dir"}

    Parameters
    ----------
    config
        A TOML configuration file. See --example-config.
    bootstrap
        Initialize a node of a new cluster in an empty folder. All its nodes need the same cluster id.
    bootstrap_if_empty
        For a fixed command line. With an empty data folder, found a cluster once all members report that they
        are empty too, or rejoin the cluster if one has its data. Otherwise start normally.
        Without a configuration file, id or address, this is node 1 of its own cluster.
    rejoin
        Rebuild a node whose disk was lost, in an empty folder.
    join
        Join the cluster of the node at HOST:PORT as a new node. Needed only on the first start.
    token
        With --join: the token from corgi node invite.
    label
        With --join or --processes: the failure domain (machine, rack or zone), used to spread replicas.
    advertise
        For a node that joins or has joined: the HOST:PORT at which others reach it. Default: --listen.
    processes
        Run this many node processes, on consecutive ports and in subfolders of --data.
        They share one label, by default the host name.
    accept_loss
        votes: let a single-node cluster vote again after its log lost records, giving up their content.
        memory: resume topics with durability memory after a majority lost power, giving up lost messages;
        pass it once to each affected node. votes includes memory.
        values: replace lost messages that were stored before feature level 5 with unconfirmed copies, which may differ.
    example_config
        Print a commented configuration file and exit.
    check_config
        Validate the configuration and exit.
    """
    if example_config:
        print(example(), end="")
        return Exit.OK
    founds = Mode.BOOTSTRAP if bootstrap else Mode.IF_EMPTY if bootstrap_if_empty else None
    entry = Entry(founds, join, token, label, advertise)
    _check_entry(entry, rejoin, processes)
    values, warnings = gather(config, os.environ, vars(keys))
    if bootstrap_if_empty and config is None and processes is None:
        values = _alone_by_default(values)
    machine = None if processes is None else Machine(values, processes, entry)
    nodes = list(map(machine.config, range(machine.count))) if machine else [_settings(values, entry, check_config)]
    settings = nodes[0]
    for warning in [*warnings, *warnings_of(settings)]:
        say(f"warning: {warning}")
    if check_config:
        return _checked(nodes, output, joins=join is not None and len(settings.everyone) == 1)
    mode = founds or (Mode.REJOIN if rejoin else Mode.CONTINUE)
    run = partial(run_processes, machine) if machine else partial(run_node, settings, mode)
    return run(
        software=f"corgi {corgi.__version__}",
        on_ready=print_json if output == "json" else None,
        stop_with_stdin=stop_with_stdin,
        accept_loss=accept_loss,
    )


def _check_entry(entry: Entry, rejoin: bool, processes: int | None) -> None:
    if (entry.bootstrap is not None) + rejoin + (entry.seed is not None) > 1:
        raise CorgiError(
            "invalid-argument",
            "--bootstrap, --rejoin and --join are mutually exclusive",
            hint="use --bootstrap for a new cluster, --rejoin after a lost disk, or --join to add a node",
        )
    if rejoin and processes is not None:
        hint = "replace a process whose folder was lost; see: corgi node replace"
        raise CorgiError("invalid-argument", "--rejoin cannot be combined with --processes", hint=hint)


def _alone_by_default(values: dict[str, Any]) -> dict[str, Any]:
    """Make a node that is given no identity and no address node 1 of its own cluster, as the image's default needs."""
    return values if remembered(values).keys() & {"node", "members", "listen", "cluster_id"} else values | {"node": 1}


def _settings(values: dict[str, Any], entry: Entry, check_only: bool) -> ServerConfig:
    """Return the configuration of a single node, after joining the cluster if --join was given."""
    if entry.seed is not None:
        if check_only and remembered(values) == values:
            return check_newcomer(values, entry.label, entry.advertise)
        with daemon_signals():
            join(values, entry.seed, entry.word, entry.label, entry.advertise)
    check_identity(values)
    return check(relocated(values, entry.advertise, save=not check_only))


def _checked(nodes: list[ServerConfig], output: str, *, joins: bool) -> int:
    for index, node in enumerate(nodes):  # a machine's further processes join through its first one
        check_certificate(node, joins=(joins or index > 0) and not holds_node(Path(node.data)))
    settings = nodes[0]
    if why := asyncio.run(alone(settings)):
        say(f"warning: none of the other nodes can be reached now: {why}")
    text = f"the configuration of {'the new node' if joins else f'node {settings.node}'} is valid"
    print_value(output, {"ok": True, "node": None if joins else settings.node}, text)
    return Exit.OK
