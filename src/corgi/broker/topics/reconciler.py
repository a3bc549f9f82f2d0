"""Reconciliation of each Paxos group's partitions with `__meta`: opening, updating and closing them.

Applying a command may read only that group's state, so the metadata must be copied into each group. The leader does
that with idempotent commands. Each carries the end offset of `__meta/0` that its sender knew, and the group refuses a
command that is older than what it has.

Invariant: at most one command per topic and Paxos group is in flight, and work per event loop iteration is bounded.
"""

from collections.abc import Iterable
from functools import partial

from corgi.base.cluster.command import CommandKind
from corgi.base.errors import check
from corgi.base.ids import GroupId, TopicId
from corgi.base.wake import NO_WAKE
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.scopes import Kind, Scope, Subject
from corgi.core.state.commands import PARTITIONS_PER_COMMAND, encode_partition_close, encode_partition_open
from corgi.core.state.metadata.topics import Topic, Topics
from corgi.core.state.outcomes import Outcome

COMMANDS_IN_FLIGHT = 8  # per Paxos group
PARTITIONS_PER_TURN = 2_000  # checked per Paxos group in one event loop iteration
SUBMIT_TIMEOUT_S = 5.0
RETRY_S = 0.100
SWEEP_DELAY_S = 0.050  # a new leader first serves the writes that waited for it


class _Work:
    """The pending work of one Paxos group. ``sweep_at`` is when to check all topics, or None."""

    __slots__ = ("busy", "not_before", "sweep_at", "to_check")

    def __init__(self) -> None:
        self.to_check: dict[TopicId, None] = {}
        self.busy: set[TopicId] = set()
        self.not_before = 0.0
        self.sweep_at: float | None = None


class PartitionReconciler:
    """Reconciles the Paxos groups that this node leads with its view of `__meta`."""

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self.wake = NO_WAKE
        self.work: dict[GroupId, _Work] = {}  # only groups with pending work

    def topics_changed(self, topics: Iterable[TopicId]) -> None:
        """Schedule a check of topics that changed in `__meta`."""
        ids = dict.fromkeys(topics)
        for group in self._host.groups:
            if group.replica.leading:
                self._of(group).to_check.update(ids)
        for topic in filter(None, map(self._topics().by_id.get, ids)):
            if topic.settings.uses_append_time:
                self._expect_append_time(topic)

    def _expect_append_time(self, topic: Topic) -> None:
        """Start setting a topic's timestamps before its partitions have the setting.

        1. The leader proposes PARTITION_OPEN.
        2. It proposes a batch, before it has applied that.
        3. The partition opens, and stores the batch with the timestamps that it had in step 2.
        """
        for group in self._host.groups:
            if group.is_serving and topic.partitions_in(group.id):
                group.machine.append_time_topics.add(topic.topic)

    def partitions_changed(self, group: PaxosGroup, topics: Iterable[TopicId]) -> None:
        """Schedule a check of topics whose partitions changed in ``group``, perhaps from an outdated view."""
        if group.replica.leading:
            self._of(group).to_check.update(dict.fromkeys(topics))

    def leader_changed(self, group: PaxosGroup) -> None:
        self._of(group).sweep_at = self._host.clock.now() + SWEEP_DELAY_S

    def next_deadline(self) -> float | None:
        """Return when ``drive`` must be called next."""
        deadlines = []
        for group, work in self.work.items():
            if self._host.groups[group].replica.leading:
                if work.sweep_at is not None:
                    deadlines.append(work.sweep_at)
                if work.to_check and len(work.busy) < COMMANDS_IN_FLIGHT:
                    deadlines.append(max(work.not_before, self._host.clock.now()))
        return min(deadlines, default=None)

    def drive_all(self, now: float) -> None:
        for group in list(self.work):
            self.drive(self._host.groups[group], now)

    def drive(self, group: PaxosGroup, now: float) -> None:
        """Submit the due commands of one Paxos group."""
        work = self.work.get(group.id)
        if work is None:
            return
        if not group.replica.leading:
            work.to_check.clear()  # the next leader checks everything
            work.sweep_at = None
        elif work.sweep_at is not None and now >= work.sweep_at:
            work.sweep_at = None
            work.to_check.update(dict.fromkeys(self._topics().by_id))
            work.to_check.update(dict.fromkeys(group.machine.open_partitions))
        checked = 0
        while (
            work.to_check
            and now >= work.not_before
            and len(work.busy) < COMMANDS_IN_FLIGHT
            and checked < PARTITIONS_PER_TURN
        ):
            topic, _ = work.to_check.popitem()
            if topic not in work.busy:  # a busy topic is checked again when its outcome arrives
                try:
                    checked += self._reconcile(group, work, topic)
                except Exception as error:  # noqa: BLE001 - passed to the scope
                    subject = Subject(Kind.TOPIC, "opening and closing partitions", topic=topic)
                    restart = partial(self.partitions_changed, group, [topic])
                    Scope(self._host.scopes, subject, restart=restart).fail(error)
        if not (work.to_check or work.busy or work.sweep_at):
            del self.work[group.id]

    def _reconcile(self, group: PaxosGroup, work: _Work, topic: TopicId) -> int:
        """Submit the next command for one topic, if it needs one. Return the number of partitions checked."""
        topics = self._topics()
        partitions = group.machine.partitions
        wanted = topics.by_id.get(topic)
        if wanted is not None:
            here = wanted.partitions_in(group.id)
            stale = [
                partition
                for partition in here
                if (log := partitions.get((topic, partition))) is None or log.version <= wanted.version
            ]
            if stale:
                some = stale[:PARTITIONS_PER_COMMAND]
                body = encode_partition_open(topic, some, topics.end, wanted.config)
                self._submit(group, work, topic, CommandKind.PARTITION_OPEN, body)
            return len(here) + 1
        partitions_here = group.machine.open_partitions.get(topic)
        if partitions_here and topics.deleted(topic):
            body = encode_partition_close(topic, partitions_here[:PARTITIONS_PER_COMMAND], topics.end)
            self._submit(group, work, topic, CommandKind.PARTITION_CLOSE, body)
        return 1

    def _submit(self, group: PaxosGroup, work: _Work, topic: TopicId, kind: CommandKind, body: bytes) -> None:
        def done(outcome: Outcome) -> None:
            work.busy.discard(topic)
            work.to_check[topic] = None
            self.wake()
            if outcome.error:
                work.not_before = self._host.clock.now() + RETRY_S

        self._host.submit(group.id, kind, body, done, timeout_s=SUBMIT_TIMEOUT_S, frees_space=True)
        work.busy.add(topic)

    def _of(self, group: PaxosGroup) -> _Work:
        """Return a Paxos group's work, to add to it."""
        self.wake()
        work = self.work.get(group.id)
        if work is None:
            work = self.work[group.id] = _Work()
        return work

    def _topics(self) -> Topics:
        topics = self._host.meta.topics
        check(topics is not None, "group 0 holds the topics")
        assert topics is not None
        return topics
