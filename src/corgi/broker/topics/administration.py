"""Creating, altering and deleting topics.

A request is validated here and becomes a DATA command in Paxos group 0: a record for `__meta`, guarded by this node's
view of the topic. The guard decides, so an outdated view costs one more round but never gives a wrong result. The
caller gets its reply when the change has reached the topic's partitions in all Paxos groups.

Invariant: a request's ``done`` is called exactly once, at the latest shortly after its timeout.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from corgi.base import errors, levels
from corgi.base.command import CommandKind, encode_data
from corgi.base.dead_letters import source_of
from corgi.base.errors import BY_NUMBER, CorgiError
from corgi.base.ids import AUDIT, AUDIT_NAME, META, SYSTEM_TOPIC_NAMES, GroupId, NodeId, TopicId
from corgi.base.levels import Level
from corgi.base.topic_names import check_topic_name
from corgi.base.topic_settings import ParsedSettings
from corgi.base.wake import Wake
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.queries import Queries, QueryResults
from corgi.broker.service.service import Service
from corgi.broker.topics.assignment import Candidate, assign, combined_loads
from corgi.broker.topics.reconciler import PartitionReconciler
from corgi.paxos.messages import GroupLoad
from corgi.state.cluster_settings import STORE_LOCATION, STORE_TARGET, topic_defaults
from corgi.state.commands import guard_topic_absent, guard_topic_at
from corgi.state.freeze import check_frozen_change
from corgi.state.local_retention import changed_settings
from corgi.state.outcomes import Outcome
from corgi.state.settings import (
    check_compatible,
    check_copy_change,
    check_fixed,
    check_letter_limit,
    check_level,
    check_mirror_change,
    check_partition_count,
    check_settings,
)
from corgi.state.topics import (
    Topic,
    TopicRecord,
    Topics,
    created_id,
    default_anchor,
    encode_topic_record,
    family_anchor,
)
from corgi.wire.messages import AlterTopic, CreateTopic, DeleteTopic, TopicInfo

Done = Callable[[int, str, TopicInfo | None], None]  # error number or 0, message, the topic if it exists

TIMEOUT_S_MAX = 600.0
ROUNDS_MAX = 8  # retries after concurrent changes to the topic
ANCHOR_MAX = 2**31 - 1
MEMORY_PATIENCE_S = 5.0
ASK_AGAIN_S = 0.02  # between queries to Paxos groups hosted elsewhere
ASKED_S = 1.0  # the timeout of each such query
LEVEL_CHECK_S = 0.05  # between checks of the feature level while it is being raised

_META_GROUP = GroupId(0)
_MEMORY_GROUPS_STALLED = (
    "the memory groups do not respond, so a topic with durability=memory cannot be created; if a majority of the "
    "nodes lost power, start each of those once with --accept-loss memory"
)
_SYSTEM_TOPICS = {name: topic for topic, name in SYSTEM_TOPIC_NAMES.items()} | {AUDIT_NAME: AUDIT}


class Opened(NamedTuple):
    """An open partition, and the version of its settings."""

    partition: int
    version: int


def _opened(group: PaxosGroup, topic: TopicId) -> list[Opened]:
    machine = group.machine
    return [Opened(one, machine.partitions[topic, one].version) for one in machine.held.get(topic, ())]


OPENED = QueryKind(12, TopicId, Opened, _opened)


class _Request:
    """A request in progress. ``attempt`` builds its command from the current view and submits it."""

    __slots__ = ("attempt", "deadline", "done", "rounds")

    def __init__(self, done: Done, deadline: float, attempt: Callable[[_Request], None]) -> None:
        self.done = done
        self.deadline = deadline
        self.attempt = attempt
        self.rounds = 0


class _Waiting:
    """A committed request whose change has not reached all partitions yet.

    ``left`` has the remaining partitions of each Paxos group. ``version`` is the change that they must reflect, or None
    if they must be closed.
    """

    __slots__ = ("left", "request", "topic", "version")

    def __init__(self, request: _Request, topic: Topic, version: int | None) -> None:
        self.request = request
        self.topic = topic
        self.version = version
        groups = topic.partition_groups()
        self.left: dict[int, list[int]] = {group: [] for group in sorted(set(groups))}
        for partition, group in enumerate(groups):
            self.left[group].append(partition)

    def check_local(self, group: PaxosGroup) -> bool:
        """Remove the finished partitions of a local Paxos group. Return whether all partitions are finished."""
        if not group.held:
            return not self.left
        partitions = group.machine.partitions
        left = self.left.get(group.id, [])
        found = {p: log.version for p in left if (log := partitions.get((self.topic.topic, p))) is not None}
        return self.check_versions(group.id, found)

    def check_versions(self, group: GroupId, versions: Mapping[int, int]) -> bool:
        """As ``check_local``, given the versions of the Paxos group's open partitions."""
        left = self.left.get(group)
        while left:
            version = versions.get(left[-1])
            if (version is None) != (self.version is None):
                return False
            if version is not None and self.version is not None and version <= self.version:
                return False
            left.pop()
        self.left.pop(group, None)
        return not self.left


class Administration(Service):
    """Creates, changes and deletes topics. All callbacks run on the node's thread."""

    def __init__(
        self,
        host: ServiceHost,
        queries: Queries,
        memory_groups: int = 0,
        rising_to: Callable[[], Level] = lambda: levels.FIRST,
    ) -> None:
        """The node's last ``memory_groups`` Paxos groups are memory groups.

        ``rising_to`` returns the feature level to which the cluster is being raised.
        """
        self._rising_to = rising_to
        self._host = host
        self._groups, self._memory_groups = len(host.groups) - memory_groups, memory_groups  # as bootstrapped
        self.when_opened: Callable[[Collection[str]], None] = _nothing  # called when these topics' partitions change
        self.groups_for: Callable[[int], tuple[int, bytes]] = lambda _: (0, b"")  # see ``Membership.groups_for``
        self.preferred_leader: Callable[[GroupId], NodeId] = lambda _: NodeId(0)
        self.load_of: Callable[[GroupId], GroupLoad] = lambda _: GroupLoad()
        self._proposed: Counter[GroupId] = Counter()  # new partitions whose records are not decided yet
        self.check_memory: Callable[[], None] = lambda: None  # raises CorgiError if no partitions may be added
        self._reconciler = PartitionReconciler(host)
        self._changed = self._topics.watch()
        self._waiting: dict[TopicId, list[_Waiting]] = {}
        self._infos: dict[TopicId, tuple[Topic, TopicInfo]] = {}  # cache of fully open topics
        self._rising: list[tuple[float, CreateTopic, Done]] = []  # waiting for the feature level, since a time
        self._queries = queries
        self._asking: list[_Waiting] = []  # waiting for Paxos groups hosted elsewhere
        self._ask_at = 0.0  # when to query those groups again

    # -- requests -------------------------------------------------------------------------------------------------

    def create(self, message: CreateTopic, done: Done) -> None:
        """Create a topic. Errors include "topic-exists", "invalid-topic-name" and "invalid-argument".

        With ``colocate_with``, each partition shares a Paxos group with the same partition of that topic. Both topics
        must have the same number of partitions.
        """
        try:
            check_topic_name(message.name, self._host.meta.level)
            check_partition_count(message.partitions)
            check_settings(message.config)
            check_compatible(message.config)
            self._check_object_store({}, message.config)
            check_letter_limit(message.name, message.config)
            self._check_level(message.config)
            if self._topics.get(message.name) is None and not source_of(message.name, self._topics.by_name):
                self.check_memory()  # dead-letter and retry topics are exempt, because settling needs them
            if not -1 <= message.anchor <= ANCHOR_MAX:
                raise CorgiError(
                    "invalid-argument", f"anchor must be -1 (automatic) or 0 to {ANCHOR_MAX}, not {message.anchor}"
                )
            if message.colocate_with and ParsedSettings.of(message.config).replicas:
                raise CorgiError("invalid-argument", "colocate_with determines the replicas; set only one of the two")
            if message.colocate_with and message.anchor != -1:
                raise CorgiError("invalid-argument", "colocate_with determines the anchor; set only one of the two")
        except CorgiError as error:
            if error.code == "unsettled" and message.timeout_ms > LEVEL_CHECK_S * 1000:
                self._rising.append((self._host.clock.now(), message, done))
                self.wake()
            else:
                done(error.kind.number, error.message, None)
            return
        self._start(done, message.timeout_ms, lambda request: self._try_create(request, message))

    def alter(self, message: AlterTopic, done: Done) -> None:
        """Change settings and add partitions. Errors include "unknown-topic" and "invalid-argument"."""
        self._start(done, message.timeout_ms, lambda request: self._try_alter(request, message))

    def delete(self, message: DeleteTopic, done: Done) -> None:
        """Delete a topic and its messages. Errors include "unknown-topic"."""
        self._start(done, message.timeout_ms, lambda request: self._try_delete(request, message))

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

    def attach(self, wake: Wake) -> None:
        self.wake = self._reconciler.wake = wake

    def applied(self, group: PaxosGroup) -> None:
        if group.id == _META_GROUP and self._changed:
            changed = list(self._changed)
            self._changed.clear()
            self._reconciler.topics_changed(changed)
            for topic in changed:
                self._infos.pop(topic, None)
                self._check_existence(topic)
            self._reconciler.drive_all(self._host.clock.now())
            self.wake()
        opened = group.machine.take_opened()
        if opened:
            by_id = self._topics.by_id
            self.when_opened([by_id[topic].name for topic in opened if topic in by_id])
            self._reconciler.partitions_changed(group, opened)
            for topic in opened:
                self._check_group(topic, group)
        if self._reconciler.work:
            self._reconciler.drive(group, self._host.clock.now())
            self.wake()

    def leader_changed(self, group: PaxosGroup) -> None:
        self._reconciler.leader_changed(group)

    def next_deadline(self) -> float | None:
        deadline = self._reconciler.next_deadline() if self._reconciler.work else None
        if self._asking:
            deadline = self._ask_at if deadline is None else min(deadline, self._ask_at)
        if self._rising:
            check_at = self._rising[0][0] + LEVEL_CHECK_S
            deadline = check_at if deadline is None else min(deadline, check_at)
        for waiting in self._waiting.values():
            for one in waiting:
                if deadline is None or one.request.deadline < deadline:
                    deadline = one.request.deadline
        return deadline

    def advance(self, now: float) -> None:
        if self._asking and now >= self._ask_at:
            asking, self._asking = self._asking, []
            for one in asking:
                self._ask(one)
        if self._rising and now >= self._rising[0][0] + LEVEL_CHECK_S:
            rising, self._rising = self._rising, []
            for since, message, done in rising:
                left_ms = message.timeout_ms - int((now - since) * 1000)
                self.create(replace(message, timeout_ms=max(left_ms, 1)), done)
        for topic in list(self._waiting):
            for waiting in [one for one in self._waiting[topic] if now >= one.request.deadline]:
                self._finish(
                    waiting,
                    errors.TIMEOUT,
                    "the change was committed, but had not reached all partitions at the timeout",
                )
        self._reconciler.drive_all(now)

    # -- one round ------------------------------------------------------------------------------------------------

    def _start(self, done: Done, timeout_ms: int, attempt: Callable[[_Request], None]) -> None:
        timeout_s = min(max(timeout_ms / 1000, 0.001), TIMEOUT_S_MAX)
        attempt(_Request(done, self._host.clock.now() + timeout_s, attempt))

    def _check_level(self, config: Mapping[str, str] | Mapping[str, str | None]) -> None:
        """Raise "unsupported-version" if a setting needs a higher level, or "unsettled" if that is being raised."""
        try:
            check_level(config, self._host.meta.level)
        except CorgiError:
            check_level(config, self._rising_to())
            raise CorgiError("unsettled", "the cluster is being raised to the feature level that this needs") from None

    def _check_object_store(self, before: Mapping[str, str], after: Mapping[str, str]) -> None:
        """Refuse to turn object storage on without a store. A mirror's copy has its source's settings in any case."""
        turns_on = ParsedSettings.of(after).uses_object_storage and not ParsedSettings.of(before).uses_object_storage
        is_recorded = not self._host.meta.nodes.view.settings.keys().isdisjoint((STORE_LOCATION, STORE_TARGET))
        if turns_on and not (self._host.options.object_store or is_recorded or ParsedSettings.of(after).is_following):
            text = "object storage needs the setting object_store in the configuration of every node"
            raise CorgiError("invalid-argument", f"{text}, and node {self._host.options.node} does not have it")

    def _defaults(self, name: str, config: Mapping[str, str]) -> dict[str, str]:
        return topic_defaults(self._host.meta.nodes.view.settings, name, config)

    def _try_create(self, request: _Request, message: CreateTopic) -> None:
        groups, first = self._groups, 0
        config = self._defaults(message.name, message.config) | changed_settings({}, message.config)
        if ParsedSettings.of(message.config).in_memory:
            groups, first = self._memory_groups, groups
            if not groups:
                what = "this cluster has no memory groups, which durability=memory needs"
                hint = "memory_groups is fixed when the cluster is bootstrapped"
                request.done(errors.INVALID_ARGUMENT, f"{what}; {hint}", None)
                return
        elif ParsedSettings.of(config).replicas and self._topics.get(message.name) is None:
            found = self._first_group_with_replicas(request, ParsedSettings.of(config).replicas)
            if found is None:
                return
            first = found
            if not first:
                del config["replicas"]
        anchor_of = family_anchor if self._host.meta.level >= levels.ADDED_GROUPS else default_anchor
        anchor = message.anchor if message.anchor >= 0 else anchor_of(message.name, groups)
        guards = [guard_topic_absent(message.name)]
        if message.colocate_with:
            beside = self._found(request, message.colocate_with)
            if beside is None:
                return
            if unlike := _colocation_error(beside, message):
                request.done(errors.INVALID_ARGUMENT, unlike, None)
                return
            if "replicas" in beside.config:
                config["replicas"] = beside.config["replicas"]
            anchor, groups, first = beside.anchor, beside.groups, beside.first
            guards.append(guard_topic_at(beside.name, beside.topic, beside.version))
        source = source_of(message.name, self._topics.by_name) if self._host.meta.level >= levels.OWNERS else None
        record = TopicRecord(0, message.partitions, anchor, groups, config, first, source)
        record = self._placed(record, balance=message.anchor < 0)
        if ParsedSettings.of(config).in_memory:
            self._when_memory_groups_respond(request, lambda: self._submit(request, message.name, record, guards, None))
        else:
            self._submit(request, message.name, record, guards, None)

    def _placed(self, record: TopicRecord, *, balance: bool = True) -> TopicRecord:
        """Return the record with a Paxos group for each partition. Without ``balance``, they follow the anchor.

        Until Paxos groups are added, the hash of the names balances the topics, and the load is ignored.
        """
        if self._host.meta.level < levels.ADDED_GROUPS:
            return record
        groups = list(map(GroupId, range(record.first, record.first + record.groups)))
        added = () if record.first else self._host.meta.nodes.view.added
        groups += [GroupId(self._groups + self._memory_groups + index) for index in added]
        start = record.anchor % len(groups)
        groups = groups[start:] + groups[:start]
        loads = combined_loads([self._figures(group) if balance and added else () for group in groups])
        leaders = [self.preferred_leader(group) if balance else NodeId(0) for group in groups]
        candidates = list(map(Candidate, groups, leaders, loads))
        existing = self._topics.groups_of_family((record.anchor, record.groups, record.first))
        return replace(record, placed=assign(existing, record.partitions, candidates))

    def _figures(self, group: GroupId) -> tuple[int, int, int]:
        load = self.load_of(group)
        return self._topics.partitions_by_group[group] + self._proposed[group], load.peak_traffic, load.bytes

    def _first_group_with_replicas(self, request: _Request, replicas: int) -> int | None:
        """Return the first Paxos group with this replica count.

        Return None if the request was refused, or will be attempted again after such groups are created.
        """

        def made(outcome: Outcome) -> None:
            if outcome.error in (errors.OK, errors.UNSETTLED) and self._host.clock.now() < request.deadline:
                request.attempt(request)
            else:
                request.done(
                    outcome.error or errors.TIMEOUT, f"Paxos groups with {replicas} replicas could not be created", None
                )

        try:
            first, batch = self.groups_for(replicas)
        except CorgiError as error:
            request.done(error.kind.number, error.message, None)
            return None
        if not batch:
            return first
        body = encode_data([(META, 0, batch)])
        self._host.submit(
            _META_GROUP, CommandKind.DATA, body, made, timeout_s=self._left_s(request), fence=Unfenced.GUARDED
        )
        return None

    def _when_memory_groups_respond(self, request: _Request, then: Callable[[], None]) -> None:
        """Call ``then`` if all memory groups respond. A topic that cannot be opened would block other requests."""
        left = set(range(self._groups, self._groups + self._memory_groups))

        def passed(group: int, outcome: Outcome) -> None:
            if outcome.error and left:
                left.clear()
                request.done(errors.RECOVERING, _MEMORY_GROUPS_STALLED, None)
            elif left:
                left.discard(group)
                if not left:
                    then()

        patience_s = min(self._left_s(request) / 2, MEMORY_PATIENCE_S)
        for group in list(left):
            self._host.submit(GroupId(group), CommandKind.BARRIER, b"", partial(passed, group), timeout_s=patience_s)

    def _try_alter(self, request: _Request, message: AlterTopic) -> None:
        topic = self._found(request, message.name)
        if topic is None:
            return
        config = changed_settings(topic.config, message.config)
        removed = topic.config.keys() - config.keys()
        config |= {key: value for key, value in self._defaults(topic.name, config).items() if key in removed}
        partitions = message.partitions or topic.partitions
        try:
            check_partition_count(partitions)
            check_settings(message.config)
            self._check_level(message.config)
            check_copy_change(topic.name, topic.config, message.config, grows=partitions > topic.partitions)
            check_frozen_change(topic.name, topic.config, message.config, grows=partitions > topic.partitions)
            check_fixed(topic.name, topic.settings, ParsedSettings.of(config))
            check_compatible(config)
            self._check_object_store(topic.config, config)
            check_letter_limit(topic.name, config)
            check_mirror_change(topic.name, topic.config, config)
            if ParsedSettings.of(config).queues and partitions != topic.partitions:
                what = f"{topic.name!r} must keep its {topic.partitions} partitions, because its queues would move"
                raise CorgiError("invalid-argument", what)
            if partitions < topic.partitions:
                raise CorgiError(
                    "invalid-argument",
                    f"{topic.name!r} has {topic.partitions} partitions, and that number cannot be reduced",
                )
            if partitions > topic.partitions:
                self.check_memory()
        except CorgiError as error:
            request.done(error.kind.number, error.message, None)
            return
        record = TopicRecord(topic.topic, partitions, topic.anchor, topic.groups, config, topic.first)
        guard = guard_topic_at(topic.name, topic.topic, topic.version)
        self._submit(request, topic.name, self._placed(record), [guard], None)

    def _try_delete(self, request: _Request, message: DeleteTopic) -> None:
        topic = self._found(request, message.name)
        if topic is not None and message.copy and (topic.topic != message.copy or not topic.settings.is_following):
            request.done(errors.MIRROR_FENCED, f"{topic.name!r} was promoted or replaced", None)
        elif topic is not None:
            guard = guard_topic_at(topic.name, topic.topic, topic.version)
            self._submit(request, topic.name, None, [guard], topic)

    def _found(self, request: _Request, name: str) -> Topic | None:
        """Return the topic. If it is unknown here, catch up with the log once before replying "unknown-topic"."""
        topic = self._topics.get(name)
        if topic is not None:
            return topic
        if request.rounds:
            request.done(errors.UNKNOWN_TOPIC, f"there is no topic {name!r}", None)
            return None

        def caught_up(outcome: Outcome) -> None:
            if outcome.error:
                request.done(outcome.error, BY_NUMBER[outcome.error].meaning, None)
            else:
                self._again(request)

        left_s = self._left_s(request)
        self._host.submit(_META_GROUP, CommandKind.BARRIER, b"", caught_up, timeout_s=left_s, frees_space=True)
        return None

    def _submit(
        self,
        request: _Request,
        name: str,
        record: TopicRecord | None,
        guards: list[tuple[int, bytes]],
        deleted: Topic | None,
    ) -> None:
        present = self._topics.get(name)
        proposed = Counter(record.placed[present.partitions if present else 0 :] if record else ())
        self._proposed.update(proposed)

        def decided(outcome: Outcome) -> None:
            self._proposed.subtract(proposed)
            if outcome.error == errors.UNSETTLED and request.rounds < ROUNDS_MAX:
                self._again(request)
            elif outcome.error:
                request.done(outcome.error, outcome.detail or BY_NUMBER[outcome.error].meaning, None)
            elif deleted is not None:
                self._wait(_Waiting(request, deleted, None))
            else:
                version = outcome.appends[0].base_offset
                topic = TopicId(record.topic) if record and record.topic else created_id(version)
                self._await_opening(request, topic, version)

        batch = encode_topic_record(name, record, self._host.wall_ms())
        body = encode_data([(META, 0, batch)], guards)
        left_s = self._left_s(request)
        frees_space = deleted is not None or bool(record and record.topic)  # only creation is refused on a full disk
        self._host.submit(
            _META_GROUP,
            CommandKind.DATA,
            body,
            decided,
            timeout_s=left_s,
            frees_space=frees_space,
            fence=Unfenced.GUARDED,
        )

    def _again(self, request: _Request) -> None:
        request.rounds += 1
        if self._host.clock.now() >= request.deadline:
            request.done(errors.TIMEOUT, BY_NUMBER[errors.TIMEOUT].meaning, None)
        else:
            request.attempt(request)

    def _left_s(self, request: _Request) -> float:
        return max(request.deadline - self._host.clock.now(), 0.001)

    # -- waiting for the groups -----------------------------------------------------------------------------------

    def _await_opening(self, request: _Request, topic: TopicId, version: int) -> None:
        present = self._topics.by_id.get(topic)
        if present is None:
            request.done(errors.UNKNOWN_TOPIC, "the topic was deleted concurrently", None)
        else:
            self._wait(_Waiting(request, present, version))

    def _wait(self, waiting: _Waiting) -> None:
        self._waiting.setdefault(waiting.topic.topic, []).append(waiting)
        self.wake()
        self._ask(waiting)

    def _ask(self, waiting: _Waiting) -> None:
        """Check local Paxos groups for the change and query the others. This repeats, because groups can move."""
        groups, topic = self._host.groups, waiting.topic.topic
        if waiting not in self._waiting.get(topic, ()):
            return
        if any(waiting.check_local(group) for group in groups):
            self._finish(waiting, errors.OK, "")
            return
        asked = [GroupId(group) for group in waiting.left if not groups[group].held]
        if not asked and not self._host.meta.nodes.view.nodes:
            return

        def answered(found: QueryResults[Opened]) -> None:
            if waiting not in self._waiting.get(topic, ()):
                return
            for group, rows in found.rows.items():
                if waiting.check_versions(group, {row.partition: row.version for row in rows}):
                    self._finish(waiting, errors.OK, "")
                    return
            if not self._asking:
                self._ask_at = self._host.clock.now() + ASK_AGAIN_S
            self._asking.append(waiting)
            self.wake()

        left_s = min(self._left_s(waiting.request), ASKED_S)
        self._queries.ask(None, OPENED, dict.fromkeys(asked, topic), left_s, answered, current=False)

    def _check_group(self, topic: TopicId, group: PaxosGroup) -> None:
        for waiting in list(self._waiting.get(topic, ())):
            if waiting.check_local(group):
                self._finish(waiting, errors.OK, "")

    def _check_existence(self, topic: TopicId) -> None:
        if topic not in self._topics.by_id:
            for waiting in list(self._waiting.get(topic, ())):
                if waiting.version is not None:
                    self._finish(waiting, errors.UNKNOWN_TOPIC, f"{waiting.topic.name!r} was deleted concurrently")

    def _finish(self, waiting: _Waiting, error: int, message: str) -> None:
        topic = waiting.topic.topic
        self._waiting[topic].remove(waiting)
        if not self._waiting[topic]:
            del self._waiting[topic]
        present = self._topics.by_id.get(topic)
        waiting.request.done(error, message, None if present is None else self._info(present))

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
            not self._host.groups[group].held or (topic.topic, partition) in self._host.groups[group].machine.partitions
            for partition, group in enumerate(groups)
        )
        info = TopicInfo(topic.name, topic.topic, groups, topic.config, open=is_open)
        if is_open:
            self._infos[topic.topic] = (topic, info)
        return info


def _colocation_error(beside: Topic, message: CreateTopic) -> str:
    """Return why the new topic cannot be colocated with ``beside``, or ""."""
    if beside.partitions != message.partitions:
        has = f"{beside.name!r} has {beside.partitions} partitions"
        return f"{has}; a colocated topic needs as many, not {message.partitions}"
    if beside.settings.in_memory != ParsedSettings.of(message.config).in_memory:
        return f"{beside.name!r} has a different durability; a colocated topic needs the same"
    return ""


def _nothing(_names: Collection[str]) -> None:
    """Do nothing. This is the default callback."""
