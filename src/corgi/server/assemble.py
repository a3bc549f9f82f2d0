"""Builds a node from its configuration: opens the data folder, derives the options and creates the driver.

The simulator builds ``broker.node.node.Node`` from the same options, with its own implementations of the ports.
"""

from enum import Enum
from pathlib import Path
from typing import Literal

from corgi.base.auth.node_names import default_name
from corgi.base.cluster.address import Address, is_wildcard
from corgi.base.cluster.incarnation import FoundingState, Start
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.base.limits import FOUNDERS_MAX, GROUPS_DEFAULT, MEMORY_GROUPS_DEFAULT, SEGMENT_BYTES
from corgi.broker.kafka.context import KafkaOptions
from corgi.broker.options import NodeOptions
from corgi.core.paxos.founding import Founding
from corgi.server.backup.stores import open_node_store
from corgi.server.config import Member, ServerConfig
from corgi.server.example import new_cluster_id
from corgi.server.runtime.disk import DiskOptions
from corgi.server.runtime.drive import Driver, FolderWriter
from corgi.server.runtime.folder import Folder, holds_node, read_identity
from corgi.server.runtime.tls import NodeTls
from corgi.wire.tls.verification import check_hosts

# The data loss that an operator accepts so that a node can continue. "votes" covers votes lost to log corruption that
# no peer can restore, and implies "memory". "memory" covers only the unsynced votes of memory groups.
Loss = Literal["votes", "memory", "values"]


class Mode(Enum):
    """How the data folder is opened."""

    CONTINUE = "continue"  # it already holds a node
    BOOTSTRAP = "bootstrap"  # first start of a new cluster
    IF_EMPTY = "bootstrap-if-empty"  # continues, or else founds a cluster with all members or rejoins theirs
    REJOIN = "rejoin"  # replaces a lost disk


def open_folder(config: ServerConfig, mode: Mode, segment_bytes: int = SEGMENT_BYTES) -> Folder:
    """Lock the node's data folder and increment its boot counter. Raises the errors of ``Folder``.

    A multi-node cluster never gets a random id, because all its nodes must be configured with the same one.
    """
    path, node = Path(config.data), NodeId(config.node)
    if mode is Mode.CONTINUE or (mode is Mode.IF_EMPTY and holds_node(path)):
        cluster = bytes.fromhex(config.cluster_id) if config.cluster_id else None
        founders = [member.node for member in config.everyone]
        folder = Folder.open(path, node, cluster, alone=len(founders) == 1, founders=founders)
        fixed = {
            "groups": (config.groups, folder.groups),
            "memory_groups": (config.memory_groups, folder.memory_groups),
        }
        for key, (wanted, present) in fixed.items():
            if wanted not in (None, present):
                folder.close()
                raise CorgiError(
                    "invalid-configuration",
                    f"{key} = {wanted}: the cluster was bootstrapped with {present}",
                    hint=f"set {key} = {present}, or remove the key",
                )
        return folder
    if config.tls.mode != "off":  # before anything is written
        config.tls.load(_expected_name(config))
    cluster, groups = bytes.fromhex(_cluster_id(config, mode)), config.groups or GROUPS_DEFAULT
    memory_groups = MEMORY_GROUPS_DEFAULT if config.memory_groups is None else config.memory_groups
    if mode is Mode.REJOIN:
        return Folder.rejoin(
            path,
            cluster,
            node,
            groups,
            memory_groups=memory_groups,
            segment_bytes=segment_bytes,
            founding=FoundingState(start="rejoin"),
        )
    founders = [member.node for member in config.everyone]
    if len(founders) > FOUNDERS_MAX:
        raise CorgiError(
            "invalid-configuration",
            f"members: a cluster can be bootstrapped with at most {FOUNDERS_MAX} nodes, not {len(founders)}",
            hint="bootstrap three nodes and add the others with: corgi node invite",
        )
    start: Start = "bootstrap" if mode is Mode.BOOTSTRAP else "if-empty"
    founding = FoundingState(start=start, founders=tuple(sorted(map(NodeId, founders))))
    return Folder.bootstrap(
        path,
        cluster,
        node,
        groups,
        memory_groups=memory_groups,
        founders=founders,
        segment_bytes=segment_bytes,
        founding=founding,
    )


def assemble(
    config: ServerConfig,
    folder: Folder,
    *,
    software: str,
    disk: DiskOptions | None = None,
    accept_loss: Loss | None = None,
) -> Driver:
    """Return the driver for an open folder, ready to start."""
    if config.object_store:
        open_node_store(config.object_store)  # so that a missing library or a wrong endpoint stops the start
    everyone = config.everyone
    options = NodeOptions(
        node=folder.node,
        cluster=folder.cluster,
        incarnation=folder.incarnation,
        boot=folder.boot,
        members=tuple(NodeId(member.node) for member in everyone),
        founders=folder.founders,
        groups=folder.groups,
        memory_groups=folder.memory_groups,
        suspicion_s=config.suspicion_ms / 1000,
        warm_up_s=config.warm_up_ms / 1000,
        level=folder.level,
        gone=folder.gone,
        recovering=folder.recovering,
        memory_lost=folder.memory_lost,
        addresses={NodeId(member.node): member.client_address for member in everyone},
        kafka={
            name: {NodeId(node): (address.host, address.port) for node, address in advertised.items()}
            for name, advertised in config.kafka_advertised.items()
        },
        reached={NodeId(member.node): member.peer_address for member in everyone},
        labels={NodeId(member.node): member.label for member in everyone},
        certificate_names={NodeId(member.node): member.name for member in everyone if member.name},
        joins_need_certificate=config.tls.dials,
        tail_bytes_max=config.tail_bytes,
        scrub_bytes_s=config.scrub_bytes_per_s,
        snapshot_segments=config.snapshot_segments,
        rewrite_bytes_per_s=config.rewrite_bytes_per_s,
        move_bytes_per_s=config.move_bytes_per_s,
        object_store=config.object_store,
        object_hold_s=config.object_hold_ms / 1000,
        clock_hold_s=config.clock_hold_ms / 1000,
        replace_after_s=config.replace_after_ms / 1000,
        spool_bytes=config.spool_bytes,
        trace_bytes=config.trace_bytes,
        compaction_bytes_per_s=config.compaction_bytes_per_s,
        compaction_bytes_min=config.compaction_min_bytes,
        compaction_keys_bytes_max=config.compaction_keys_bytes,
        accept_lost_votes=accept_loss == "votes",
        accept_lost_memory=accept_loss in ("votes", "memory"),
        accept_lost_values=accept_loss == "values",
        software=software,
    )
    listen = config.listen_address
    return Driver(
        options,
        folder.path,
        host=listen.host,
        port=listen.port,
        disk=disk,
        recovered=folder.mark_recovered,
        notes=FolderWriter.of(folder),
        kafka=KafkaOptions(
            {
                name: {NodeId(node): address for node, address in advertised.items()}
                for name, advertised in config.kafka_advertised.items()
            },
            config.kafka_create_topics,
            config.kafka_partitions,
        ),
        security=config.security,
        open_store=open_node_store,
        tick_s=config.publish_tick_ms / 1000,
        kafka_listen=config.kafka_listeners,
        tls=NodeTls(config.tls, certificate_name(config, folder.cluster), advertised_hosts(config)),
        founding=Founding(
            folder.node,
            folder.incarnation,
            folder.founding,
            folder.mark_founding,
            lambda: folder.recovering,
            folder.founders,
        ),
    )


def certificate_name(config: ServerConfig, cluster: bytes) -> str:
    """Return the name that this node's certificate must have."""
    return _own_member(config).name or default_name(config.node, cluster)


def advertised_hosts(config: ServerConfig) -> list[str]:
    """Return the hosts at which native and Kafka clients verify this node's certificate."""
    kafka = [nodes[config.node] for nodes in config.kafka_advertised.values() if config.node in nodes]
    return [one.host for one in (_own_member(config).client_address, *kafka) if not is_wildcard(one.host)]


def check_certificate(config: ServerConfig, *, joins: bool = False) -> None:
    """Verify the TLS files as peers and clients would. A node that ``joins`` may have any name.

    Raises CorgiError "invalid-configuration".
    """
    if config.tls.mode != "off":
        identity = config.tls.load("" if joins else _expected_name(config), advertised_hosts(config))
        check_hosts(config.tls.cert, identity.missing_hosts)


def peer_addresses(config: ServerConfig) -> dict[NodeId, Address]:
    """Return the addresses at which the members reach each other."""
    return {NodeId(member.node): member.peer_address for member in config.everyone}


def _own_member(config: ServerConfig) -> Member:
    return next(member for member in config.everyone if member.node == config.node)


def _expected_name(config: ServerConfig) -> str:
    """Return the name that the certificate must have, or "" if it depends on a cluster id that is still unknown."""
    path = Path(config.data)
    cluster = config.cluster_id or (read_identity(path).cluster if holds_node(path) else "")
    return certificate_name(config, bytes.fromhex(cluster)) if cluster else _own_member(config).name


def _cluster_id(config: ServerConfig, mode: Mode) -> str:
    if config.cluster_id:
        return config.cluster_id
    founds = mode is not Mode.REJOIN
    if founds and len(config.everyone) == 1 and (config.tls.mode == "off" or config.everyone[0].name):
        return new_cluster_id()
    raise CorgiError(
        "invalid-configuration",
        f"--{mode.value} needs the cluster's id",
        hint=f'set cluster_id = "{new_cluster_id()}" (or 32 other random hex digits) on all nodes'
        if founds
        else "copy it from node.json on another node; without another node, run corgi backup restore",
    )
