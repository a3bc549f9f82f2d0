"""``corgi server``: one node, as an operator runs it."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from cyclopts import Group, Parameter

from corgi.base.errors import CorgiError
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json
from corgi.cli.terminal import say

if TYPE_CHECKING:
    from corgi.server.config import ServerConfig
    from corgi.server.joining import Entry

_KEYS = Group("Configuration keys (each wins over the file and the environment)", sort_key=2)
Key = Parameter(group=_KEYS, show_default=False)


def server(
    *,
    config: Path | None = None,
    bootstrap: Annotated[bool, Parameter(negative=())] = False,
    rejoin: Annotated[bool, Parameter(negative=())] = False,
    join: str | None = None,
    word: str = "",
    label: str = "",
    advertise: str = "",
    processes: int | None = None,
    accept_loss: Literal["votes", "memory"] | None = None,
    example_config: Annotated[bool, Parameter(negative=())] = False,
    check_config: Annotated[bool, Parameter(negative=())] = False,
    node: Annotated[int | None, Key] = None,
    data: Annotated[str | None, Key] = None,
    listen: Annotated[str | None, Key] = None,
    members: Annotated[str | None, Key] = None,
    cluster_id: Annotated[str | None, Key] = None,
    cluster_name: Annotated[str | None, Key] = None,
    groups: Annotated[int | None, Key] = None,
    memory_groups: Annotated[int | None, Key] = None,
    suspicion_ms: Annotated[int | None, Key] = None,
    stop_timeout_ms: Annotated[int | None, Key] = None,
    tail_bytes: Annotated[int | None, Key] = None,
    log_level: Annotated[str | None, Key] = None,
    log_format: Annotated[str | None, Key] = None,
    metrics_listen: Annotated[str | None, Key] = None,
    kafka_listen: Annotated[str | None, Key] = None,
    listen_without_authentication: Annotated[str | None, Key] = None,
    stop_with_stdin: Annotated[bool, Parameter(show=False, negative=())] = False,
    output: OutputOption = "table",
) -> int:
    """Run one node of a cluster until SIGTERM or Ctrl-C.

    A stopping node hands its leaderships over first; a second signal stops it
    at once. The log goes to stderr.

    Examples:

    corgi server --example-config > node-1.toml

    corgi server --config node-1.toml --bootstrap       (the first time, on
    each node)

    corgi server --config node-1.toml                   (from then on)

    corgi server --config node-1.toml --rejoin          (its disk was lost; the
    other nodes run)

    corgi server --join a.example:7450 --word WORD --listen d.example:7450
    --data /var/lib/corgi       (one more machine; corgi node invite prints the
    word)

    corgi server --config node-1.toml --processes 4     (four cores)

    JSON, one line when a node listens: {"node", "pid", "native", "kafka",
    "cluster", "dir"}

    Parameters
    ----------
    config
        TOML file; see docs/reference/configuration.md.
    bootstrap
        Make the node of a new cluster in an empty folder. All nodes of it need
        the same cluster id.
    rejoin
        Make a node in an empty folder that takes the place of one whose disk
        was lost.
    join
        HOST:PORT of any node of a cluster that this one is to become a part of,
        with an id and a share of its own. Later starts need it no more.
    word
        What corgi node invite printed.
    label
        With --join or --processes: the machine, rack or zone; replicas lie
        under different ones.
    advertise
        With --join: HOST:PORT where others reach this node, if not at --listen.
    processes
        Run so many nodes, a process each: ports count up, each has a folder
        under --data, and all have one label, by default the host's name.
    accept_loss
        votes: have a node that is alone in its cluster vote again although its
        log has lost records; what they held is given up. memory: have topics
        with durability memory go on although a majority of the nodes has lost
        its power, without what nobody has any more; to be told to each of these
        nodes (votes includes it).
    example_config
        Print a configuration with every key explained, and exit.
    check_config
        Check the configuration and exit.
    node
        This node's id, 1 to 65535.
    data
        The folder of its identity and log.
    listen
        HOST:PORT for clients and nodes.
    members
        All nodes: 1=HOST:PORT,2=HOST:PORT/LABEL,…
    cluster_id
        32 hex digits; needed with --bootstrap and --rejoin.
    cluster_name
        A name for people, shown in the log.
    groups
        Paxos groups of a new cluster.
    memory_groups
        More of them, for topics with durability memory; 0: no such topics.
    suspicion_ms
        Silence after which another node is suspected.
    stop_timeout_ms
        How long a stopping node waits for its leaderships to be handed over.
    tail_bytes
        Recent messages kept in memory.
    log_level
        debug, info, warning or error.
    log_format
        text or json.
    metrics_listen
        HOST:PORT for Prometheus.
    kafka_listen
        HOST:PORT for Kafka's clients.
    listen_without_authentication
        The phrase that allows a listener off the loopback.
    """
    if example_config:
        from corgi.server.example import example_config as example

        print(example(), end="")
        return Exit.OK
    flags: dict[str, Any] = {
        "node": node,
        "data": data,
        "listen": listen,
        "cluster_id": cluster_id,
        "cluster_name": cluster_name,
        "groups": groups,
        "memory_groups": memory_groups,
        "suspicion_ms": suspicion_ms,
        "stop_timeout_ms": stop_timeout_ms,
        "tail_bytes": tail_bytes,
        "log_level": log_level,
        "log_format": log_format,
        "metrics_listen": metrics_listen,
        "kafka_listen": kafka_listen,
        "listen_without_authentication": listen_without_authentication,
    }
    import corgi
    from corgi.server.assemble import Mode
    from corgi.server.config import gather, parse_members, warnings_of
    from corgi.server.joining import Entry
    from corgi.server.processes import Machine, run_processes
    from corgi.server.run import run_node

    entry = Entry(bootstrap, join, word, label, advertise)
    _check_entry(entry, rejoin, processes)
    flags["members"] = parse_members(members) if members is not None else None
    values, warnings = gather(config, os.environ, flags)
    machine = None if processes is None else Machine(values, processes, entry)
    settings, *_ = map(machine.config, range(machine.count)) if machine else [_settings(values, entry, check_config)]
    for warning in [*warnings, *warnings_of(settings)]:
        say(f"warning: {warning}")
    if check_config:
        return _checked(settings, output, joins=join is not None and len(settings.everyone) == 1)
    mode = Mode.BOOTSTRAP if bootstrap else Mode.REJOIN if rejoin else Mode.CONTINUE
    run = partial(run_processes, machine) if machine else partial(run_node, settings, mode)
    return run(
        software=f"corgi {corgi.__version__}",
        on_ready=print_json if output == "json" else None,
        stop_with_stdin=stop_with_stdin,
        accept_loss=accept_loss,
    )


def _check_entry(entry: Entry, rejoin: bool, processes: int | None) -> None:
    if entry.bootstrap + rejoin + (entry.seed is not None) > 1:
        raise CorgiError(
            "invalid-argument",
            "--bootstrap, --rejoin and --join exclude each other",
            hint="a new cluster is bootstrapped; a node that lost its disk rejoins; one more machine joins",
        )
    if rejoin and processes is not None:
        hint = "a process whose folder is lost joins anew; see: corgi node replace"
        raise CorgiError("invalid-argument", "--rejoin is for one node, not for --processes", hint=hint)


def _settings(values: dict[str, Any], entry: Entry, check_only: bool) -> ServerConfig:
    """Of a single node, which joins first if it is to."""
    from corgi.server.config import check
    from corgi.server.joining import check_newcomer, join, remembered

    if entry.seed is not None:
        if check_only and remembered(values) == values:
            return check_newcomer(values, entry.label, entry.advertise)
        join(values, entry.seed, entry.word, entry.label, entry.advertise)
    return check(remembered(values))


def _checked(settings: ServerConfig, output: str, *, joins: bool) -> int:
    import asyncio

    from corgi.server.reach import alone

    if why := asyncio.run(alone(settings)):
        say(f"warning: none of the other nodes can be reached now: {why}")
    if output == "json":
        print_json({"ok": True, "node": None if joins else settings.node})
    else:
        print(f"the configuration of {'the new node' if joins else f'node {settings.node}'} can be used")
    return Exit.OK
