"""The current use of each limit in ``limit_table``, read from one Paxos group that this node leads.

Each function returns the fullest instance of its limit. They run when the status or the metrics are requested, and
take one pass over the partitions, topics or consumer groups.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from functools import cached_property, partial
from typing import NamedTuple

from corgi.base.auth.directory import TokenRecord
from corgi.base.ids import FIRST_USER_TOPIC, TopicId
from corgi.base.topics.filters import filter_labels
from corgi.base.topics.letter_topics import slices_in_use
from corgi.base.topics.part_names import holds_letters
from corgi.base.topics.topic_settings import LABEL
from corgi.broker.consumers.classic.group import JOINED_PERCENT, ClassicGroup
from corgi.broker.consumers.group import ConsumerGroup
from corgi.broker.node.services import Services
from corgi.broker.service.host import PaxosGroup
from corgi.core.state.queues.retry_table import NO_RETRIES
from corgi.core.state.queues.settled import Settled
from corgi.core.state.queues.settlement_records import SettledKey
from corgi.core.state.queues.unique_names import has_ended

FEW_SETTINGS = 8  # a topic with no more than these is far from its limits on labels


class Reading(NamedTuple):
    """How much of a limit is used, and by what."""

    used: int
    subject: str


UNUSED = Reading(0, "")


class LedGroup:
    """A Paxos group that this node leads, and what several readings share."""

    def __init__(self, services: Services, group: PaxosGroup) -> None:
        self.host = services.host
        self.services = services
        self.group = group
        self.state = group.machine

    def whole(self, used: int) -> Reading:
        return Reading(used, f"Paxos group {self.group.id}")

    def topic_name(self, topic: TopicId) -> str:
        found = self.host.meta.topics.by_id.get(topic)
        return str(topic) if found is None else found.name

    def partition_name(self, place: tuple[TopicId, int]) -> str:
        topic, partition = place
        return f"partition {partition} of the topic {self.topic_name(topic)}"

    def set_name(self, key: SettledKey) -> str:
        return f"the consumer group {key.group} in {self.partition_name((key.topic, key.partition))}"

    @cached_property
    def busy_sets(self) -> dict[SettledKey, Settled]:
        """The settled sets that have retries, clients, or keys with pauses or limits."""
        return {
            SettledKey(name, *place): settled
            for place, sets in self.state.settled.by_partition.items()
            for name, settled in sets.items()
            if settled.workers
            or settled.tries is not NO_RETRIES
            or settled.controls.paused_keys
            or settled.controls.key_limits
        }

    @cached_property
    def consumer_groups(self) -> dict[str, ConsumerGroup | ClassicGroup]:
        """The consumer groups that this node coordinates here."""
        term = self.services.terms.current.get(self.group.id)
        if term is None:
            return {}
        return {**term.groups, **{name: coordinated.group for name, coordinated in term.classic.items()}}

    @cached_property
    def tokens(self) -> list[TokenRecord]:
        """The tokens that have not expired."""
        now_ms = self.host.wall_ms()
        return [token for token in self.state.directory.tokens.values() if token.expires_ms > now_ms]

    @cached_property
    def labelled_topics(self) -> dict[str, dict[str, str]]:
        """The settings of the topics that have many."""
        topics = self.host.meta.topics.by_name
        return {name: dict(topic.config) for name, topic in topics.items() if len(topic.config) > FEW_SETTINGS}


def _fullest[T](uses: Iterable[tuple[int, T]], describe: Callable[[T], str]) -> Reading:
    found = max(uses, key=lambda use: use[0], default=None)
    return UNUSED if found is None else Reading(found[0], describe(found[1]))


_consumer_group = "the consumer group {}".format
_topic = "the topic {}".format


def _cluster(used: int) -> Reading:
    return Reading(used, "the cluster")


# -- consumer groups --------------------------------------------------------------------------------------------------


def consumer_groups(led: LedGroup) -> Reading:
    return led.whole(len(led.state.consumer_groups.by_name))


def committed_offsets(led: LedGroup) -> Reading:
    uses = [(len(cursors), place) for place, cursors in led.state.cursors.by_partition.items()]
    return _fullest(uses, led.partition_name)


def members(led: LedGroup) -> Reading:
    return _fullest([(len(group.members), name) for name, group in led.consumer_groups.items()], _consumer_group)


def group_record_bytes(led: LedGroup) -> Reading:
    """A classic group's size includes the space that it reserves for assignments."""
    uses = []
    for name, group in led.consumer_groups.items():
        percent = JOINED_PERCENT if isinstance(group, ClassicGroup) else 100
        uses.append((group.size.shared_bytes * 100 // percent, name))
    return _fullest(uses, _consumer_group)


def subscription_bytes(led: LedGroup) -> Reading:
    return _fullest([(group.size.full_bytes, name) for name, group in led.consumer_groups.items()], _consumer_group)


def group_partitions(led: LedGroup) -> Reading:
    groups = led.consumer_groups.items()
    uses = [(len(group.units), name) for name, group in groups if isinstance(group, ConsumerGroup)]
    return _fullest(uses, _consumer_group)


def share_groups(led: LedGroup) -> Reading:
    return Reading(len(list(led.services.share_groups.groups())), f"node {led.host.options.node}")


def share_members(led: LedGroup) -> Reading:
    shares = led.services.share_groups
    uses = [(shares.member_count(group.name), group.name) for group in shares.groups()]
    return _fullest(uses, "the share group {}".format)


def share_sessions(led: LedGroup) -> Reading:
    return Reading(led.services.shares.session_count, f"node {led.host.options.node}")


# -- queues -----------------------------------------------------------------------------------------------------------


def queue_groups(led: LedGroup) -> Reading:
    uses = [(len(sets), place) for place, sets in led.state.settled.by_partition.items()]
    return _fullest(uses, led.partition_name)


def queue_clients(led: LedGroup) -> Reading:
    return _fullest([(len(settled.workers), key) for key, settled in led.busy_sets.items()], led.set_name)


def retries(led: LedGroup) -> Reading:
    return _fullest([(len(settled.tries), key) for key, settled in led.busy_sets.items()], led.set_name)


def paused_keys(led: LedGroup) -> Reading:
    uses = [(len(settled.controls.paused_keys), key) for key, settled in led.busy_sets.items()]
    return _fullest(uses, led.set_name)


def key_limits(led: LedGroup) -> Reading:
    uses = [(len(settled.controls.key_limits), key) for key, settled in led.busy_sets.items()]
    return _fullest(uses, led.set_name)


def resolved_ranges(led: LedGroup) -> Reading:
    ranges: Counter[tuple[TopicId, int, str]] = Counter()
    for (topic, partition), cursors in led.state.cursors.by_partition.items():
        for (name, number), cursor in cursors.items() if holds_letters(led.topic_name(topic)) else ():
            first = cursors.get((name, 0))
            if first is not None and number < slices_in_use(first.metadata):
                ranges[topic, partition, name] += len(cursor.ranges)
    return _fullest([(count, place[:2]) for place, count in ranges.items()], led.partition_name)


# -- timers and transactions ------------------------------------------------------------------------------------------


def timers(led: LedGroup) -> Reading:
    """Those that have just ended count too, but only for minutes."""
    return led.whole(len(led.state.timers.by_id))


def schedules(led: LedGroup) -> Reading:
    return led.whole(len(led.state.schedules.by_key))


def schedule_bytes(led: LedGroup) -> Reading:
    return led.whole(led.state.schedules.message_bytes)


def dedup_ids(led: LedGroup) -> Reading:
    """Expired IDs are freed only as new ones arrive, so after the last window only unique names count."""
    ids = led.state.dedup_ids
    if led.state.dedup_until_ms > led.host.elapsed_ms(led.group.id):
        return led.whole(len(ids))
    return led.whole(ids.held_names(partial(has_ended, led.state)))


def transactional_ids(led: LedGroup) -> Reading:
    return led.whole(len(led.state.transaction_records.id_keys))


def prepared_messages(led: LedGroup) -> Reading:
    return led.whole(led.state.transaction_records.prepared_count)


def prepared_bytes(led: LedGroup) -> Reading:
    return led.whole(led.state.transaction_records.prepared_bytes)


def lost_objects(led: LedGroup) -> Reading:
    return led.whole(len(led.state.store.lost))


# -- the cluster, read from Paxos group 0 -----------------------------------------------------------------------------


def users(led: LedGroup) -> Reading:
    return _cluster(len(led.state.directory.users))


def access_rules(led: LedGroup) -> Reading:
    return _cluster(len(led.state.directory.rules))


def copied_rules(led: LedGroup) -> Reading:
    uses = [(len(followed.rules), source) for source, followed in led.state.directory.followed.items()]
    return _fullest(uses, "the source {}".format)


def tokens(led: LedGroup) -> Reading:
    return _cluster(len(led.tokens))


def user_tokens(led: LedGroup) -> Reading:
    counts = Counter([token.user for token in led.tokens])
    return _fullest([(count, user) for user, count in counts.items()], "the user {}".format)


def letter_topics(led: LedGroup) -> Reading:
    authority = led.services.users.authority
    uses = authority.letters.uses(authority.policy.access, led.state.directory.users)
    return _fullest(uses, lambda pair: "the user {} in the topic {}".format(*pair))


def labels(led: LedGroup) -> Reading:
    configs = led.labelled_topics.items()
    return _fullest([(sum(key.startswith(LABEL) for key in config), name) for name, config in configs], _topic)


def filters(led: LedGroup) -> Reading:
    return _fullest([(len(filter_labels(config)), name) for name, config in led.labelled_topics.items()], _topic)


def topic_ids(led: LedGroup) -> Reading:
    return _cluster(FIRST_USER_TOPIC + led.host.meta.topics.end)


def nodes(led: LedGroup) -> Reading:
    return _cluster(len(led.host.meta.nodes.view.nodes))


def node_ids(led: LedGroup) -> Reading:
    return _cluster(led.host.meta.nodes.view.highest)


def join_tokens(led: LedGroup) -> Reading:
    now_ms = led.host.wall_ms()
    return _cluster(sum(invite.until_ms >= now_ms for invite in led.host.meta.nodes.view.invites.values()))


def paxos_groups(led: LedGroup) -> Reading:
    return _cluster(len(led.host.groups))
