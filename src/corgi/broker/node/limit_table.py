"""The limits that time alone does not lift, or lifts only after days (ADR 84).

The status warns of each from 80 % on, the metrics report its use, and ``docs/reference/limits.md`` is generated from
this table. A new such limit needs a row here, and a case in ``tests/broker/node/test_limit_table.py``.
"""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from corgi.base import limits as shared
from corgi.base.auth import directory
from corgi.base.errors import Code
from corgi.base.jobs import queue_controls
from corgi.base.levels import Level
from corgi.base.topics import filters, letter_topics
from corgi.broker.access import letters
from corgi.broker.consumers import coordinator, record_sizes, share_groups
from corgi.broker.node import limit_readings as read
from corgi.broker.node.limit_readings import LedGroup, Reading
from corgi.broker.node.services import Services
from corgi.broker.queues.shares import service as shares
from corgi.broker.service.barriers import META_GROUP
from corgi.core.state.atomic import transaction_records
from corgi.core.state.consumers import cursors
from corgi.core.state.delays import dedup, schedules, timers
from corgi.core.state.metadata import nodes, settings, topics
from corgi.core.state.partitions import store_ownership
from corgi.core.state.queues import settled, settled_sets
from corgi.wire.messages import LimitUse

WARNING_PERCENT = 80


class Limit(NamedTuple):
    """One row of the table.

    Attributes:
        name: The stable name in findings and metrics.
        what: What is counted, as a plural noun.
        per: What has the limit.
        maximum: Returns the limit at a feature level.
        measure: Returns its use in one Paxos group.
        error: The code at the limit, or None if nothing is refused.
        effect: What happens at the limit, as a clause.
        remedy: What the operator can do, as an instruction.
        is_bytes: Whether the limit is a size.
    """

    name: str
    what: str
    per: str
    maximum: Callable[[Level], int]
    measure: Callable[[LedGroup], Reading]
    error: Code | None
    effect: str
    remedy: str
    is_bytes: bool = False


_DELETE_IDLE = "run corgi group delete --idle-for 30d, or set offset_expiry_ms"
_SPLIT_GROUP = "divide the topics among several consumer groups"
_SPREAD = "add Paxos groups with corgi cluster groups, and partitions to use them"
_SETTLE = "commit or roll back those that corgi tx list shows"
_REVOKE = "revoke unused ones with corgi token revoke, and give new ones a shorter lifetime"

# fmt: off
IN_PAXOS_GROUPS = (
    Limit("consumer-groups", "consumer groups", "Paxos group", lambda _: coordinator.GROUPS_MAX, read.consumer_groups,
          "too-many-groups", "new consumer groups cannot join", _DELETE_IDLE),
    Limit("committed-offsets", "committed offsets", "partition", cursors.cursors_max, read.committed_offsets,
          "too-many-groups", "new consumer groups cannot commit", _DELETE_IDLE),
    Limit("members", "members", "consumer group", lambda _: coordinator.MEMBERS_MAX, read.members,
          "too-many-members", "further members cannot join", "use fewer consumers, with a higher concurrency"),
    Limit("group-record", "distinct subscriptions and members", "consumer group",
          lambda _: record_sizes.record_bytes_max(),
          read.group_record_bytes, "too-many-members", "further members cannot join", _SPLIT_GROUP, is_bytes=True),
    Limit("subscriptions", "subscriptions, counted for each member", "consumer group",
          lambda _: record_sizes.MEMBERS_BYTES_MAX, read.subscription_bytes,
          "too-many-members", "further members cannot join", _SPLIT_GROUP, is_bytes=True),
    Limit("group-partitions", "partitions or slices", "consumer group", lambda _: coordinator.UNITS_MAX,
          read.group_partitions, "too-many-partitions", "members cannot subscribe to further topics", _SPLIT_GROUP),
    Limit("share-groups", "share groups with members", "node", lambda _: share_groups.GROUPS_MAX, read.share_groups,
          "too-many-groups", "new share groups cannot join", "stop unused share consumers, or add nodes"),
    Limit("share-members", "members", "share group", lambda _: share_groups.MEMBERS_MAX, read.share_members,
          "too-many-members", "further members cannot join", "use fewer share consumers, with larger fetches"),
    Limit("share-sessions", "share sessions", "node", lambda _: shares.SESSIONS_MAX, read.share_sessions,
          "too-many-subscriptions", "further share consumers receive nothing from the node",
          "use fewer share consumers, with larger fetches"),
    Limit("queue-groups", "consumer groups of queue workers", "partition", settled_sets.sets_max, read.queue_groups,
          "overloaded", "workers of new consumer groups cannot attach",
          "find the unused ones with corgi group list, and delete them by name"),
    Limit("queue-clients", "clients of one consumer group", "partition", settled.workers_max, read.queue_clients,
          "overloaded", "further clients cannot attach", "use fewer workers, with a higher concurrency"),
    Limit("retries", "waiting retries and timed leases of one consumer group", "partition", settled.tries_max,
          read.retries, None, "the attempts of further messages are not counted",
          "fix the failing handlers, or purge the queue"),
    Limit("paused-keys", "paused keys of one consumer group", "partition", lambda _: queue_controls.PAUSED_KEYS_MAX,
          read.paused_keys, "invalid-argument", "no further key can be paused",
          "resume keys with corgi queue resume, or pause the whole consumer group"),
    Limit("key-limits", "keys with their own limits in one consumer group", "partition",
          lambda _: queue_controls.KEY_LIMITS_MAX, read.key_limits, "invalid-argument",
          "no further key can get its own limits", "remove the limits of keys with corgi queue configure"),
    Limit("resolved-ranges", "ranges of resolved dead letters between unresolved ones", "partition",
          lambda _: letter_topics.BOOKKEEPER_SLICES_MAX * cursors.RANGES_MAX, read.resolved_ranges,
          None, "further selected letters stay listed", "resolve the oldest letters with corgi dlq"),
    Limit("timers", "delayed messages", "Paxos group", lambda _: timers.TIMERS_MAX, read.timers,
          "overloaded", "delayed messages are refused", f"cancel unneeded timers, or {_SPREAD}"),
    Limit("schedules", "schedules", "Paxos group", lambda _: schedules.SCHEDULES_MAX, read.schedules,
          "too-many-schedules", "new schedules are refused", "delete unused schedules"),
    Limit("schedule-bytes", "messages of schedules", "Paxos group", lambda _: schedules.SCHEDULE_BYTES_MAX,
          read.schedule_bytes, "too-many-schedules", "new schedules are refused",
          "delete unused schedules, or make their messages smaller", is_bytes=True),
    Limit("dedup-ids", "deduplication IDs", "Paxos group", lambda _: dedup.IDS_MAX, read.dedup_ids,
          "too-many-dedup-ids", "messages with a new ID are refused",
          f"use a shorter dedup_for, finish the jobs that have unique names, or {_SPREAD}"),
    Limit("transactional-ids", "transactional IDs", "Paxos group", transaction_records.ids_max, read.transactional_ids,
          None, "the oldest finished IDs are forgotten before they expire",
          "reuse IDs, or lower transactional_id_expiry_ms to the longest pause of your producers"),
    Limit("prepared-messages", "prepared messages", "Paxos group", lambda _: transaction_records.RECORDS_MAX,
          read.prepared_messages, "overloaded", "no further message can be prepared", _SETTLE),
    Limit("prepared-bytes", "prepared messages", "Paxos group", lambda _: transaction_records.BYTES_MAX,
          read.prepared_bytes, "overloaded", "no further message can be prepared", _SETTLE, is_bytes=True),
    Limit("lost-objects", "objects that are declared lost", "Paxos group", lambda _: store_ownership.LOST_MAX,
          read.lost_objects, "invalid-argument", "no further loss can be declared", "trim their topics"),
)

IN_CLUSTER = (
    Limit("users", "users", "cluster", lambda _: directory.USERS_MAX, read.users,
          "directory-full", "no user can be added", "remove unused ones with corgi user remove"),
    Limit("access-rules", "access rules", "cluster", lambda _: directory.RULES_MAX, read.access_rules,
          "directory-full", "nothing can be granted", "revoke unused rules, or replace them with prefixes"),
    Limit("copied-rules", "copied rules without a copied user", "mirror's source", lambda _: directory.SHARED_RULES_MAX,
          read.copied_rules, "directory-full", "further rules are not copied", "revoke unused rules in the source"),
    Limit("tokens", "unexpired tokens", "cluster", lambda _: directory.TOKENS_MAX, read.tokens,
          "directory-full", "no token can be created", _REVOKE),
    Limit("user-tokens", "unexpired tokens", "user", lambda _: directory.USER_TOKENS_MAX, read.user_tokens,
          "directory-full", "the user cannot create a token", _REVOKE),
    Limit("letter-topics", "retry and dead-letter topics of consumer groups that are granted by a pattern",
          "user and topic", lambda _: letters.LETTER_TOPICS_MAX, read.letter_topics, "permission-denied",
          "the user's new consumer groups can store no retries and dead letters",
          "delete those of unused consumer groups, or grant a consumer group by its exact name"),
    Limit("labels", "labels", "topic", lambda _: settings.LABELS_MAX, read.labels,
          "invalid-argument", "no label can be added", "remove unused labels"),
    Limit("filters", "filters", "topic", lambda _: filters.FILTERS_MAX, read.filters,
          "invalid-argument", "no further consumer group can have a filter", "remove a filter, or split the topic"),
    Limit("topic-ids", "topic IDs, of which every change of a topic or node takes one", "cluster",
          lambda _: topics.TOPIC_ID_END, read.topic_ids, "invalid-argument", "no topic can be created",
          "reuse topics, or mirror them to a new cluster"),
    Limit("nodes", "nodes", "cluster", lambda _: shared.NODES_MAX, read.nodes,
          "invalid-argument", "no node can join", "remove nodes that are gone with corgi node remove"),
    Limit("node-ids", "node IDs, which are never reused", "cluster", lambda _: nodes.NODE_ID_MAX, read.node_ids,
          "invalid-argument", "no node can join", "replace nodes under their IDs with corgi node replace"),
    Limit("join-tokens", "unused join tokens", "cluster", lambda _: nodes.INVITES_MAX, read.join_tokens,
          "invalid-argument", "no join token can be created", "give new ones a shorter validity"),
    Limit("paxos-groups", "Paxos groups", "cluster", lambda _: shared.GROUPS_MAX, read.paxos_groups,
          "invalid-argument", "no Paxos group can be added", "use the replica counts that topics already have"),
)
# fmt: on

LIMITS = (*IN_PAXOS_GROUPS, *IN_CLUSTER)


def limit_uses(services: Services) -> list[LimitUse]:
    """Return the fullest instance of each limit, among the Paxos groups that this node leads."""
    fullest: dict[str, LimitUse] = {}
    for use in _uses(services):
        if use.name not in fullest or use.ratio > fullest[use.name].ratio:
            fullest[use.name] = use
    return list(fullest.values())


def nearly_reached(services: Services) -> tuple[LimitUse, ...]:
    """Return the uses that the status warns of."""
    return tuple([use for use in limit_uses(services) if 100 * use.used >= WARNING_PERCENT * use.maximum])


def _uses(services: Services) -> Iterator[LimitUse]:
    for group in services.host.groups:
        if not group.replica.leading:
            continue
        led = LedGroup(services, group)
        for limit in LIMITS if group.id == META_GROUP else IN_PAXOS_GROUPS:
            used, subject = limit.measure(led)
            maximum = limit.maximum(group.level)
            yield LimitUse(limit.name, subject, used, maximum, limit.is_bytes, limit.what, limit.effect, limit.remedy)
