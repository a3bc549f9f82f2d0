"""Creating, altering and deleting topics.

A request is validated here and becomes a DATA command in Paxos group 0: a record for `__meta`, guarded by this node's
view of the topic. The guard decides, so an outdated view costs one more round but never gives a wrong result. The
caller gets its reply when the change has reached the topic's partitions in all Paxos groups.

Invariant: a request is answered at the latest shortly after its timeout.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial
from typing import NamedTuple, override

from msgspec.structs import replace

from corgi.base import errors
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import AUDIT, AUDIT_NAME, META, SYSTEM_TOPIC_NAMES, GroupId, NodeId, Offset, TopicId
from corgi.base.jobs.job_results import SOURCE_LABEL
from corgi.base.topics.part_names import source_of_letters, source_of_results
from corgi.base.topics.topic_names import check_topic_name
from corgi.base.topics.topic_settings import ParsedSettings, within_batch_limit
from corgi.base.wake import Wake
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.service import Service
from corgi.broker.service.sleeps import Sleeps
from corgi.broker.service.waits import Deadline, barrier, failure_of, result_or, submit, write
from corgi.broker.topics.assignment import Candidate, assign, combined_loads
from corgi.broker.topics.growth import check_growth
from corgi.broker.topics.propagation import Propagation
from corgi.broker.topics.reconciler import PartitionReconciler
from corgi.core.paxos.node_messages import GroupLoad
from corgi.core.state.commands import guard_topic_absent, guard_topic_at
from corgi.core.state.metadata.cluster_settings import STORE_LOCATION, STORE_TARGET, topic_defaults
from corgi.core.state.metadata.declared_settings import UNDECLARED, SettingsChange, declaration_after
from corgi.core.state.metadata.local_retention import changed_settings
from corgi.core.state.metadata.settings import (
    check_compatible,
    check_copy_change,
    check_filters,
    check_fixed,
    check_letter_limit,
    check_mirror_change,
    check_partition_count,
    check_settings,
    check_size_limits,
)
from corgi.core.state.metadata.topics import Topic, TopicRecord, Topics, created_id, encode_topic_record, family_anchor
from corgi.core.state.mirroring.freeze import check_frozen_change
from corgi.core.state.outcomes import Outcome
from corgi.wire.messages import AlterTopic, CreateTopic, DeleteTopic, TopicInfo, TopicReply

TIMEOUT_S_MAX = 600.0
ROUNDS_MAX = 8  # retries after concurrent changes to the topic
ANCHOR_MAX = 2**31 - 1
MEMORY_PATIENCE_S = 5.0

_META_GROUP = GroupId(0)
_MEMORY_GROUPS_STALLED = (
    "the memory groups do not respond, so a topic with durability=memory cannot be created; if a majority of the "
    "nodes lost power, start each of those once with --accept-loss memory"
)
_SYSTEM_TOPICS = {name: topic for topic, name in SYSTEM_TOPIC_NAMES.items()} | {AUDIT_NAME: AUDIT}


class _Change(NamedTuple):
    """A record for `__meta`, and the guards of its command.

    ``topic`` is None for a creation, and ``record`` for a deletion.
    """

    name: str
    record: TopicRecord | None
    guards: list[tuple[int, bytes]]
    topic: Topic | None = None


class _Request:
    """A request in progress. After its first round, this node has caught up with the log."""

    __slots__ = ("deadline", "rounds")

    def __init__(self, host: ServiceHost, timeout_ms: int) -> None:
        self.deadline = Deadline(host, min(max(timeout_ms / 1000, 0.001), TIMEOUT_S_MAX))
        self.rounds = 0

    def next_round(self) -> None:
        self.rounds += 1
        if self.deadline.passed:
            raise CorgiError("timeout")


class Administration(Service):
    """Creates, changes and deletes topics. Each request returns its error in the reply."""

    def __init__(self, host: ServiceHost, queries: Queries, sleeps: Sleeps, memory_groups: int = 0) -> None:
        """The node's last ``memory_groups`` Paxos groups are memory groups."""
        self._host = host
        self._queries = queries
        self._groups = len(host.groups) - memory_groups  # as bootstrapped
        self._memory_groups = memory_groups
        self.when_opened: Callable[[Collection[str]], None] = lambda _: None  # these topics' partitions changed
        self.groups_for: Callable[[int], tuple[int, bytes]] = lambda _: (0, b"")  # see ``Membership.groups_for``
        self.preferred_leader: Callable[[GroupId], NodeId] = lambda _: NodeId(0)
        self.load_of: Callable[[GroupId], GroupLoad] = lambda _: GroupLoad()
        self._proposed: Counter[GroupId] = Counter()  # new partitions whose records are not decided yet
        self.check_memory: Callable[[], None] = lambda: None  # raises CorgiError if no partitions may be added
        self._reconciler = PartitionReconciler(host)
        self._changed = self._topics.watch()
        self._propagation = Propagation(host, queries, sleeps)
        self._infos: dict[TopicId, tuple[Topic, TopicInfo]] = {}  # cache of fully open topics

    # -- requests -------------------------------------------------------------------------------------------------

    async def create(self, message: CreateTopic) -> TopicReply:
        """Create a topic. Errors include "topic-exists", "invalid-topic-name" and "invalid-argument".

        With ``colocate_with``, each partition shares a Paxos group with the same partition of that topic. Both topics
        must have the same number of partitions.
        """
        message = replace(message, config=within_batch_limit(message.config))
        return await result_or(self._create(_Request(self._host, message.timeout_ms), message), _failure)

    async def alter(self, message: AlterTopic) -> TopicReply:
        """Change settings and add partitions. Errors include "unknown-topic" and "invalid-argument"."""
        message = replace(message, config=within_batch_limit(message.config))
        request = _Request(self._host, message.timeout_ms)
        return await result_or(self._change(request, partial(self._alteration, request, message)), _failure)

    async def delete(self, message: DeleteTopic) -> TopicReply:
        """Delete a topic and its messages. Errors include "unknown-topic"."""
        request = _Request(self._host, message.timeout_ms)
        return await result_or(self._change(request, partial(self._deletion, request, message)), _failure)

    async def check_growth(self, topic: Topic, settings: ParsedSettings, partitions: int, timeout_s: float) -> None:
        """Raise CorgiError "invalid-argument" if stored messages keep a topic from gaining partitions."""
        await check_growth(self._topics, self._queries, topic, settings, partitions, timeout_s)

    def topic_info(self, name: str) -> TopicInfo:
        """Return this node's view of a user or system topic. Its ``error`` is "unknown-topic" if there is none."""
        topic = self._topics.get(name)
        if topic is not None:
            return self._info(topic)
        system = _SYSTEM_TOPICS.get(name)
        if system is None:
            return TopicInfo(name, TopicId(0), (), {}, errors.UNKNOWN_TOPIC, open=False)
        groups = 1 if system in (META, AUDIT) else len(self._host.groups)
        return TopicInfo(name, system, tuple(range(groups)), {})

    def topic_infos(self) -> list[TopicInfo]:
        """Return all user topics, in order of creation."""
        return [self._info(topic) for topic in self._topics.by_name.values()]

    # -- facts ----------------------------------------------------------------------------------------------------

    @override
    def attach(self, wake: Wake) -> None:
        self.wake = self._reconciler.wake = wake

    @override
    def applied(self, group: PaxosGroup) -> None:
        if group.id == _META_GROUP and self._changed:
            changed = list(self._changed)
            self._changed.clear()
            self._reconciler.topics_changed(changed)
            for topic in changed:
                self._infos.pop(topic, None)
                self._propagation.topic_changed(topic)
            self._reconciler.drive_all(self._host.clock.now())
            self.wake()
        opened = group.machine.take_opened()
        if opened:
            by_id = self._topics.by_id
            self.when_opened([by_id[topic].name for topic in opened if topic in by_id])
            self._reconciler.partitions_changed(group, opened)
            for topic in opened:
                self._propagation.partitions_changed(topic, group)
        if self._reconciler.work:
            self._reconciler.drive(group, self._host.clock.now())
            self.wake()

    @override
    def leader_changed(self, group: PaxosGroup) -> None:
        self._reconciler.leader_changed(group)

    @override
    def next_deadline(self) -> float | None:
        return self._reconciler.next_deadline() if self._reconciler.work else None

    @override
    def advance(self, now: float) -> None:
        self._reconciler.drive_all(now)

    # -- writing a change ---------------------------------------------------------------------------------------------

    async def _change(self, request: _Request, plan: Callable[[], Awaitable[_Change]]) -> TopicReply:
        """Write the change that ``plan`` makes from the current view, and wait until all partitions have it."""
        while True:
            change = await plan()
            try:
                outcome = await self._write(change, request.deadline)
            except CorgiError as error:
                if error.code != "unsettled" or request.rounds >= ROUNDS_MAX:
                    raise
                request.next_round()
            else:
                return await self._propagate(change, outcome.appends[0].base_offset, request.deadline)

    async def _write(self, change: _Change, deadline: Deadline) -> Outcome:
        record = change.record
        present = self._topics.get(change.name)
        proposed: Counter[GroupId] = Counter()
        if record is not None:
            proposed.update(record.placed[present.partitions if present else 0 :])
        batch = encode_topic_record(change.name, record, self._host.wall_ms())
        self._proposed.update(proposed)
        try:
            return await write(
                self._host,
                _META_GROUP,
                CommandKind.DATA,
                encode_data([(META, 0, batch)], change.guards),
                timeout_s=deadline.remaining_s,
                frees_space=change.topic is not None,  # creation does not
                fence=Unfenced.GUARDED,
            )
        finally:
            self._proposed.subtract(proposed)

    async def _propagate(self, change: _Change, version: Offset, deadline: Deadline) -> TopicReply:
        topic_id = created_id(version) if change.topic is None else change.topic.topic
        topic = change.topic if change.record is None else self._topics.by_id.get(topic_id)
        if topic is None:
            raise CorgiError("unknown-topic", "the topic was deleted concurrently")
        failure = await failure_of(self._propagation.wait(topic, None if change.record is None else version, deadline))
        present = self._topics.by_id.get(topic_id)
        info = None if present is None else self._info(present)
        if failure is None:
            return TopicReply(errors.OK, "", info)
        return TopicReply(failure.kind.number, failure.message, info)

    async def _find(self, request: _Request, name: str) -> Topic:
        """Return the topic. If it is unknown here, catch up with the log once before raising "unknown-topic"."""
        if self._topics.get(name) is None and not request.rounds:
            await barrier(self._host, _META_GROUP, timeout_s=request.deadline.remaining_s, frees_space=True)
            request.next_round()
        topic = self._topics.get(name)
        if topic is None:
            raise CorgiError("unknown-topic", f"there is no topic {name!r}")
        return topic

    # -- creating -----------------------------------------------------------------------------------------------------

    async def _create(self, request: _Request, message: CreateTopic) -> TopicReply:
        self._check_creation(message)
        return await self._change(request, partial(self._creation, request, message))

    def _check_creation(self, message: CreateTopic) -> None:
        check_topic_name(message.name)
        check_partition_count(message.partitions)
        check_settings(message.config)
        check_compatible(message.config)
        self._check_object_store({}, message.config)
        check_letter_limit(message.name, message.config)
        check_filters(message.config, message.config)
        if self._topics.get(message.name) is None and not source_of_letters(message.name, self._topics.by_name):
            self.check_memory()  # dead-letter and retry topics are exempt, because settling needs them
        if not -1 <= message.anchor <= ANCHOR_MAX:
            raise CorgiError(
                "invalid-argument", f"anchor must be -1 (automatic) or 0 to {ANCHOR_MAX}, not {message.anchor}"
            )
        if message.colocate_with and ParsedSettings.of(message.config).replicas:
            raise CorgiError("invalid-argument", "colocate_with determines the replicas; set only one of the two")
        if message.colocate_with and message.anchor != -1:
            raise CorgiError("invalid-argument", "colocate_with determines the anchor; set only one of the two")

    def _check_object_store(self, before: Mapping[str, str], after: Mapping[str, str]) -> None:
        """Refuse to turn object storage on without a store. A mirror's copy has its source's settings in any case."""
        turns_on = ParsedSettings.of(after).uses_object_storage and not ParsedSettings.of(before).uses_object_storage
        is_recorded = not self._host.meta.nodes.view.settings.keys().isdisjoint((STORE_LOCATION, STORE_TARGET))
        if turns_on and not (self._host.options.object_store or is_recorded or ParsedSettings.of(after).is_following):
            text = "object storage needs the setting object_store in the configuration of every node"
            raise CorgiError("invalid-argument", f"{text}, and node {self._host.options.node} does not have it")

    def _defaults(self, name: str, config: Mapping[str, str]) -> dict[str, str]:
        return topic_defaults(self._host.meta.nodes.view.settings, name, config)

    async def _creation(self, request: _Request, message: CreateTopic) -> _Change:
        name = message.name
        defaults = self._defaults(name, message.config)
        config = defaults | changed_settings({}, message.config)
        settings = ParsedSettings.of(config)
        check_size_limits(settings, message.partitions)
        groups = self._groups
        first = 0
        if settings.in_memory:
            groups = self._memory_groups
            first = self._groups
            if not groups:
                what = "this cluster has no memory groups, which durability=memory needs"
                raise CorgiError("invalid-argument", f"{what}; memory_groups is fixed when the cluster is bootstrapped")
        elif settings.replicas and self._topics.get(name) is None:
            first = await self._first_group_with_replicas(settings.replicas, request.deadline)
            if not first:
                del config["replicas"]
        anchor = message.anchor if message.anchor >= 0 else family_anchor(name, groups)
        guards = [guard_topic_absent(name)]
        if message.colocate_with:
            beside = await self._find(request, message.colocate_with)
            if unlike := _colocation_error(beside, message):
                raise CorgiError("invalid-argument", unlike)
            if "replicas" in beside.config:
                config["replicas"] = beside.config["replicas"]
            if "partitioner" in beside.config and not self._is_derived(message):
                config["partitioner"] = beside.config["partitioner"]
            anchor = beside.anchor
            groups = beside.groups
            first = beside.first
            guards.append(guard_topic_at(beside.name, beside.topic, beside.version))
        source = source_of_letters(name, self._topics.by_name)
        inherited = defaults.keys() - message.config.keys()
        change = SettingsChange({}, config, message.config, message.kafka_texts, inherited)
        declaration = declaration_after(UNDECLARED, change)
        record = TopicRecord(0, message.partitions, anchor, groups, config, first, source, declaration=declaration)
        record = self._placed(record, balance=message.anchor < 0)
        if settings.in_memory:
            await self._check_memory_groups(request.deadline)
        return _Change(name, record, guards)

    def _is_derived(self, message: CreateTopic) -> bool:
        """Return whether a new topic is for letters, results or batches, whose partitions do not follow a key."""
        return bool(source_of_letters(message.name, self._topics.by_name)) or SOURCE_LABEL in message.config

    def _placed(self, record: TopicRecord, *, balance: bool = True) -> TopicRecord:
        """Return the record with a Paxos group for each partition. Without ``balance``, they follow the anchor.

        Until Paxos groups are added, the hash of the names balances the topics, and the load is ignored.
        """
        groups = list(map(GroupId, range(record.first, record.first + record.groups)))
        added = () if record.first else self._host.meta.nodes.view.added
        groups += [GroupId(self._groups + self._memory_groups + index) for index in added]
        start = record.anchor % len(groups)
        groups = groups[start:] + groups[:start]
        loads = combined_loads([self._figures(group) if balance and added else () for group in groups])
        leaders = [self.preferred_leader(group) if balance else NodeId(0) for group in groups]
        candidates = list(map(Candidate, groups, leaders, loads, strict=False))
        existing = self._topics.groups_of_family((record.anchor, record.groups, record.first))
        return replace(record, placed=assign(existing, record.partitions, candidates))

    def _figures(self, group: GroupId) -> tuple[int, int, int]:
        load = self.load_of(group)
        return self._topics.partitions_by_group[group] + self._proposed[group], load.peak_traffic, load.bytes

    async def _first_group_with_replicas(self, replicas: int, deadline: Deadline) -> int:
        """Return the first Paxos group with this replica count, after creating such groups if necessary."""
        while True:
            first, batch = self.groups_for(replicas)
            if not batch:
                return first
            body = encode_data([(META, 0, batch)])
            outcome = await submit(
                self._host, _META_GROUP, CommandKind.DATA, body, timeout_s=deadline.remaining_s, fence=Unfenced.GUARDED
            )
            if outcome.error not in (errors.OK, errors.UNSETTLED) or deadline.passed:
                text = f"Paxos groups with {replicas} replicas could not be created"
                raise error_from_number(outcome.error or errors.TIMEOUT, text)

    async def _check_memory_groups(self, deadline: Deadline) -> None:
        """Check that all memory groups respond. A topic that cannot be opened would block other requests."""
        patience_s = min(deadline.remaining_s / 2, MEMORY_PATIENCE_S)
        groups = range(self._groups, self._groups + self._memory_groups)
        for passed in [barrier(self._host, GroupId(group), timeout_s=patience_s) for group in groups]:
            if await failure_of(passed):
                raise CorgiError("recovering", _MEMORY_GROUPS_STALLED)

    # -- altering and deleting ----------------------------------------------------------------------------------------

    async def _alteration(self, request: _Request, message: AlterTopic) -> _Change:
        topic = await self._find(request, message.name)
        config = changed_settings(topic.config, message.config)
        removed = topic.config.keys() - config.keys()
        inherited = {key: value for key, value in self._defaults(topic.name, config).items() if key in removed}
        config |= inherited
        partitions = message.partitions or topic.partitions
        check_partition_count(partitions)
        check_settings(message.config)
        check_copy_change(topic.name, topic.config, message.config, grows=partitions > topic.partitions)
        check_frozen_change(topic.name, topic.config, message.config, grows=partitions > topic.partitions)
        check_fixed(topic.name, topic.settings, ParsedSettings.of(config))
        check_compatible(config)
        check_filters(message.config, config)
        check_size_limits(ParsedSettings.of(config), partitions)
        self._check_object_store(topic.config, config)
        check_letter_limit(topic.name, config)
        check_mirror_change(topic.name, topic.config, config)
        jobs = self._topics.get(source_of_results(topic.name)) or topic
        if (topic.settings.queues or jobs.settings.results_group) and partitions != topic.partitions:
            what = f"{topic.name!r} must keep its {topic.partitions} partitions, or its queues or results would move"
            raise CorgiError("invalid-argument", what)
        if partitions < topic.partitions:
            what = f"{topic.name!r} has {topic.partitions} partitions, and that number cannot be reduced"
            raise CorgiError("invalid-argument", what)
        if partitions > topic.partitions:
            self.check_memory()
            await self.check_growth(topic, ParsedSettings.of(config), partitions, request.deadline.remaining_s)
        record = TopicRecord(topic.topic, partitions, topic.anchor, topic.groups, config, topic.first)
        change = SettingsChange(topic.config, config, message.config, message.kafka_texts, inherited)
        record = replace(record, declaration=declaration_after(topic.declaration, change))
        guard = guard_topic_at(topic.name, topic.topic, topic.version)
        return _Change(topic.name, self._placed(record), [guard], topic)

    async def _deletion(self, request: _Request, message: DeleteTopic) -> _Change:
        topic = await self._find(request, message.name)
        if message.copy and (topic.topic != message.copy or not topic.settings.is_following):
            raise CorgiError("mirror-fenced", f"{topic.name!r} was promoted or replaced")
        return _Change(topic.name, None, [guard_topic_at(topic.name, topic.topic, topic.version)], topic)

    # -- lookups --------------------------------------------------------------------------------------------------

    @property
    def _topics(self) -> Topics:
        return self._host.meta.topics

    def _info(self, topic: Topic) -> TopicInfo:
        known = self._infos.get(topic.topic)
        if known is not None and known[0] is topic:
            return known[1]
        groups = topic.partition_groups()
        is_open = all(
            not self._host.groups[group].is_serving
            or (topic.topic, partition) in self._host.groups[group].machine.partitions
            for partition, group in enumerate(groups)
        )
        info = TopicInfo(topic.name, topic.topic, groups, topic.config, open=is_open, family=topic.family)
        if is_open:
            self._infos[topic.topic] = (topic, info)
        return info


def _failure(error: CorgiError) -> TopicReply:
    return TopicReply(error.kind.number, error.message, None)


def _colocation_error(beside: Topic, message: CreateTopic) -> str:
    """Return why the new topic cannot be colocated with ``beside``, or ""."""
    if beside.partitions != message.partitions:
        has = f"{beside.name!r} has {beside.partitions} partitions"
        return f"{has}; a colocated topic needs as many, not {message.partitions}"
    if beside.settings.in_memory != ParsedSettings.of(message.config).in_memory:
        return f"{beside.name!r} has a different durability; a colocated topic needs the same"
    if message.config.get("partitioner", beside.settings.partitioner) != beside.settings.partitioner:
        return f"{beside.name!r} has partitioner={beside.settings.partitioner}; a colocated topic needs the same"
    return ""
