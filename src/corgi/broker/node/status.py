"""The reply to a Status request: the state of a node's groups and peers, and its counters."""

from math import inf
from typing import Protocol

from corgi.base.ids import GroupId, NodeId
from corgi.base.limits import DISK_WARNING_S
from corgi.broker.node.disk_usage import disk_usage
from corgi.broker.node.internal_errors import LISTED_MAX, set_aside
from corgi.broker.node.lagging_groups import lagging_groups
from corgi.broker.node.limit_table import nearly_reached
from corgi.broker.node.parts import ElectionParts, MembershipParts, RecoveryParts, StorageParts
from corgi.broker.node.services import Services
from corgi.broker.options import NodeOptions
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.values import Values
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.service.scopes import Scopes
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.storage.space_use import SpaceUse
from corgi.broker.time.timekeeper import Timekeeper
from corgi.core.state.metadata.catalog import Catalog
from corgi.wire.messages import GroupStatus, StatusReply


class StatusSource(Protocol):
    """The parts of a node that its status is read from."""

    options: NodeOptions
    groups: list[Group]
    meta: Catalog
    counters: dict[str, float]
    detector: FailureDetector
    disk_space: DiskSpace
    timekeeper: Timekeeper
    values: Values
    storage: StorageParts
    recovery: RecoveryParts
    membership: MembershipParts
    election: ElectionParts
    services: Services
    scopes: Scopes

    def wall_ms(self) -> int: ...

    def elapsed_ms(self, group: GroupId, /) -> int: ...

    def peer_status(self) -> list[tuple[NodeId, bool, float, float]]: ...


def status_reply(node: StatusSource, uptime_s: float, counters: dict[str, float]) -> StatusReply:
    """Build a node's status. ``counters`` are those of its services, and are merged with the node's own."""
    options = node.options
    groups = tuple([group_status(group) for group in node.groups])
    process = {"process_id": float(options.process_id)} if options.process_id else {}
    disk = {
        "disk_full": float(node.disk_space.full),
        "disk_results_wait": float(node.disk_space.spent(SpaceUse.RESULT)),
        "disk_only_deletes": float(node.disk_space.spent(SpaceUse.ORDINARY)),
        "disk_new": float(options.recovering and not node.recovery.identity.voting),
    }
    damage = {
        "values_missing": float(node.storage.repairs.wanted),
        "values_lost": float(len(node.storage.repairs.lost)),
    }
    damage["values_counting"] = float(node.values.counting)  # until then, values_to_come is too low
    is_filling = node.disk_space.full or node.counters.get("disk_full_in_s", inf) < DISK_WARNING_S
    memory = memory_gauges(node)
    needed = [group for group in groups if memory.get("memory_topics") or not options.is_memory(group.group)]
    return StatusReply(
        options.cluster.hex(),
        options.node,
        options.software,
        uptime_s,
        not any(group.role == "recovering" for group in needed),
        tuple(node.peer_status()),
        groups,
        {
            **node.counters,
            **counters,
            **node.membership.levels.gauges(),
            **node.timekeeper.gauges(),
            **node.storage.snapshots.gauges(),
            **node.election.progress.gauges(),
            **damage,
            **memory,
            **node.services.memory.counters(),
            **placement_gauges(node),
            **disk,
            **process,
            "tokens_unconfirmed": float(unconfirmed_tokens(node)),
            "passwords_unconfirmed": float(unconfirmed_passwords(node)),
            "loop_late_share": node.detector.stalls.own_share,
        },
        tuple(node.storage.repairs.lost_ranges(node.services.object_storage.declared_lost())),
        tuple(node.election.progress.impairments()),
        tuple(set_aside(node.scopes, node.groups, node.recovery.stopped_groups.causes)[:LISTED_MAX]),
        topic_sizes=node.services.topic_sizes.nearly_full(),
        disk_usage=disk_usage(node.groups, node.meta, node.wall_ms()) if is_filling else (),
        held_jobs=node.services.transactions.held_jobs(),
        transaction_names=node.services.transactions.oldest_names(),
        misplaced_keys=node.services.misplaced_keys.recent(),
        limits=nearly_reached(node.services),
        lagging_groups=lagging_groups(node.groups, node.meta, node.wall_ms(), node.elapsed_ms),
    )


def unconfirmed_passwords(node: StatusSource) -> int:
    """Count the users whose passwords are refused since a restore or a recovery."""
    return sum(user.unconfirmed for user in node.services.users.authority.directory.users.values())


def unconfirmed_tokens(node: StatusSource) -> int:
    """Count the unexpired tokens that are refused since a restore or a recovery."""
    tokens = node.services.users.authority.directory.tokens.values()
    return sum(token.expires_ms > node.wall_ms() for token in tokens if token.unconfirmed)


def placement_gauges(node: StatusSource) -> dict[str, float]:
    """Return how many groups are hosted here or moving here, and how many of those led here lack a replica."""
    view, movers = node.meta.nodes.view, node.services.movers
    others = [group for group in node.groups if not group.is_serving]
    coming = [group for group in others if group.id in view.places and node.options.node in view.places[group.id].nodes]
    led = [group for group in node.groups if group.replica.leading]
    staying = len(node.options.members) - sum(record.leaving for record in view.nodes.values())
    durable = node.options.groups + node.options.further_groups
    return {
        "groups_ordinary": float(node.options.groups + len(view.added)),
        "nodes_idle": float(max(0, staying - max(durable, movers.replicas))),
        "groups_held": float(len(node.groups) - len(others)),
        "groups_coming": float(len(coming)),
        "groups_further": float(node.options.further_groups),
        "groups_under_replicated": float(sum(map(movers.misses_replicas, led))),
        "values_moving": float(sum(group.slots.missing for group in others)),
        "moves_paused": float(view.policy.paused),
    }


def memory_gauges(node: StatusSource) -> dict[str, float]:
    """Return the gauges of the memory groups, if any: groups in doubt, their topics, and the log bytes that
    they pin."""
    options, topics = node.options, node.meta.topics
    if not options.memory_groups:
        return {}
    return {
        "memory_groups": float(options.memory_groups),
        "memory_groups_in_doubt": float(
            sum(node.groups[g].is_serving and node.recovery.identity.recovers(g) for g in options.memory)
        ),
        "memory_groups_undecided": float(
            sum(node.groups[g].replica.proposer.awaits_unreadable_vote for g in options.memory)
        ),
        "memory_log_bytes_held": float(node.storage.snapshots.bytes_in_doubt(node.recovery.identity.recovers)),
        "memory_topics": float(sum(options.is_memory(topic.first) for topic in topics.by_id.values())),
    }


def group_status(group: Group) -> GroupStatus:
    replica = group.replica
    return GroupStatus(
        group.id,
        replica.leader,
        replica.ballot,
        replica.role if group.is_serving else "absent" if group.is_absent else "learner",
        replica.prefix,
        group.machine.applied,
        replica.open_slots,
        len(group.proposals),
        replica.leadership_changes,
        group.machine.digest if group.is_serving else 0,
        replica.replicas,
        group.slots.live_bytes,
        group.slots.live_values,
    )
