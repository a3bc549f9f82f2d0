"""`corgi cluster recover`: checks that the cluster is stopped, reports what survived, and rebuilds a data folder."""

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, cast

from corgi.base.cluster.incarnation import FoundingState
from corgi.base.errors import CorgiError
from corgi.base.ids import FIRST_USER_TOPIC, NodeId
from corgi.base.limits import SEGMENT_BYTES
from corgi.broker.membership.node_names import NodeNames
from corgi.broker.options import NodeOptions
from corgi.core.paxos.founding import Founding
from corgi.core.state.metadata.nodes import NodeRecord, View
from corgi.server.assemble import certificate_name, peer_addresses
from corgi.server.backup.restore import restoring
from corgi.server.backup.salvage import Salvage, SalvagedGroup
from corgi.server.backup.survivor import Survivor
from corgi.server.config import ServerConfig
from corgi.server.runtime.folder import holds_node, lock_folder
from corgi.server.runtime.peer_end import PeerEvents
from corgi.server.runtime.peers import Peers
from corgi.server.runtime.tls import NodeTls
from corgi.server.runtime.turn import Turn
from corgi.wire.receiver import Scratch

Report = dict[str, Any]


def recover(
    config: ServerConfig, others: Sequence[Path], accept: Callable[[Report], bool], segment_bytes: int = SEGMENT_BYTES
) -> Report:
    """Rebuild the configured node's folder from its own data and that in ``others``, if ``accept`` says so.

    Returns:
        The report that ``accept`` received. After a rebuild, "incarnation" and "replaced" are filled in.

    Raises:
        CorgiError: "data-folder-empty", "data-folder-in-use", "wrong-cluster", "invalid-argument" if a member is
            running with data, "log-damaged" or "disk-full".
    """
    path, node, members = Path(config.data), NodeId(config.node), tuple(peer_addresses(config))
    folders = list({one.resolve(): one for one in ([path] if holds_node(path) else []) + [*others]}.values())
    if not folders:
        hint = "run this with the configuration of a node whose disk survived, or name its folder with --from"
        raise CorgiError("data-folder-empty", f"the data folder {path} holds no node", hint=hint)
    with contextlib.ExitStack() as locks:
        for folder in folders:
            locks.enter_context(_locked(folder))
        salvage = Salvage([Survivor(folder, members, segment_bytes) for folder in folders])
        options = salvage.survivors[0].node.options
        if config.cluster_id not in ("", options.cluster.hex()):
            what = f"{folders[0]} belongs to cluster {options.cluster.hex()}, and cluster_id is {config.cluster_id}"
            raise CorgiError("wrong-cluster", what)
        _check_stopped(config, options, salvage.groups[0].machine.nodes.view)
        report = _report(salvage, config)
        if accept(report):
            with restoring(path, replace=True, locked=path.resolve() in map(Path.resolve, folders)):
                incarnation, aside = salvage.rebuild(path, node, _records(config), segment_bytes)
            report |= {"incarnation": incarnation.id, "replaced": aside and str(aside)}
    return report


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    if not holds_node(folder):
        raise CorgiError("data-folder-empty", f"{folder} holds no node", hint="--from takes a node's data folder")
    try:
        lock = lock_folder(folder)
    except CorgiError as error:
        if error.code != "data-folder-in-use":
            raise
        raise CorgiError(error.code, error.message, hint="stop that node first") from None
    try:
        yield
    finally:
        os.close(lock)


def _check_stopped(config: ServerConfig, survivor: NodeOptions, view: View) -> None:
    """Refuse while another node runs with data: the recovery would fence it, and may miss what only it has."""
    addresses = {peer: (one.host, one.port) for peer, one in view.nodes.items()} | dict(peer_addresses(config))
    node = NodeId(config.node)
    options = NodeOptions(
        node,
        survivor.cluster,
        os.urandom(16),
        1,
        tuple(addresses),
        groups=survivor.groups,
        memory_groups=survivor.memory_groups,
        certificate_names={NodeId(member.node): member.name for member in config.everyone if member.name},
    )
    tls = NodeTls(config.tls, view.names.get(node) or certificate_name(config, survivor.cluster))

    async def has_data(peer: NodeId) -> bool:
        turn, founding = Turn(asyncio.get_running_loop(), lambda: None), Founding(node, b"", FoundingState())
        peers = Peers(cast("PeerEvents", None), turn, Scratch(), options, founding)  # it establishes no link
        peers.tls, peers.names = tls, NodeNames(options, lambda: view)
        answer = await peers.dialer.ask(peer, addresses[peer])
        await peers.close()
        if isinstance(answer, CorgiError):
            return answer.code == "unsupported-version"  # a node of another release does not tell
        return answer.founding is not None and not (answer.founding.incarnation is None or answer.founding.recovering)

    async def running() -> list[NodeId]:
        others = [peer for peer in addresses if peer != node]
        return [peer for peer, has in zip(others, await asyncio.gather(*map(has_data, others)), strict=True) if has]

    if found := asyncio.run(running()):
        raise CorgiError(
            "invalid-argument",
            f"node {', '.join(map(str, found))} is running with data, which the recovery would give up",
            hint="a cluster that still has a majority needs no recovery; else stop it and add its folder with --from",
        )


def _records(config: ServerConfig) -> dict[NodeId, NodeRecord]:
    return {
        NodeId(member.node): NodeRecord(
            *member.peer_address,
            (member.client_address.host, member.client_address.port),
            bytes(16),
            member.label,
            {name: (*at[member.node],) for name, at in config.kafka_advertised.items() if member.node in at},
        )
        for member in config.everyone
    }


def _report(salvage: Salvage, config: ServerConfig) -> Report:
    """Describe what the survivors have. This reads and verifies every retained value."""
    meta, groups = salvage.groups[0].machine, salvage.groups
    sizes = [sum(len(value) for _, value in group.values()) for group in groups]
    assert meta.topics is not None
    partitions = []
    for topic in sorted(meta.topics.by_id.values(), key=lambda topic: topic.name):
        for partition in range(topic.partitions) if topic.topic >= FIRST_USER_TOPIC else ():
            number = topic.group_of(partition)
            log = groups[number].machine.partitions.get((topic.topic, partition))
            end = None if log is None else log.end
            partitions.append({"topic": topic.name, "partition": partition, "group": number, "end": end})
    configured = {member.node for member in config.everyone}
    return {
        "cluster": salvage.survivors[0].identity.cluster,
        "node": config.node,
        "dir": config.data,
        "survivors": [{"node": one.id, "dir": str(one.path), "damaged": one.damaged} for one in salvage.survivors],
        "groups": [_group_report(group) for group in groups],
        "partitions": partitions,
        "unnamed_topics": salvage.unnamed_topics,
        "bytes": sum(sizes),
        "removed_nodes": sorted(meta.nodes.view.nodes.keys() - configured),
        "incarnation": None,
        "replaced": None,
    }


def _group_report(group: SalvagedGroup) -> Report:
    return {
        "group": group.machine.group,
        "nodes": [survivor.id for survivor, _ in group.holders],
        "complete": group.complete and not group.lost,
        "last_write_ms": group.machine.log_time_ms or None,
        "dropped_slots": group.dropped,
        "lost_values": len(group.lost),
    }
