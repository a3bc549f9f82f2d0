"""What the clients of the queue topic share: its settings, its history, and a view of the nodes' state."""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from math import inf

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.client.core.queue_workers import WorkerSpec
from corgi.client.topics.api import Topics
from corgi.client.topics.generated_settings import TopicSettings
from corgi.core.state.queues.settled import Settled
from corgi.lab.history.model import EXACTLY_ONCE
from corgi.lab.sim.checks.queue_leases import LeaseCheck
from corgi.lab.sim.checks.queue_ledger import PartitionRecord, QueueLedger
from corgi.lab.sim.checks.queue_retries import RetryCheck
from corgi.lab.sim.checks.queues import QueueHistory, Term
from corgi.lab.sim.clients import queue_features
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.delayed import DelayedMessages
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.process import Process

TOPIC, RESULTS = "inbox", "inbox-made"
SHARE_GROUP = "shares"
KEYS = 40
ATTEMPTS = 3
RETRY_S = 0.2


class QueueContext:
    """Shared state of the queue workload. While ``open`` is true, a worker that exits is restarted."""

    def __init__(
        self, context: RunContext, features: Collection[str] | None, partitions: int, semantics: dict[str, str]
    ) -> None:
        """``semantics`` has the delivery guarantee of each consumer group."""
        self.context = context
        self.world = context.world
        self.features = queue_features.draw_features(self.world, features)
        self.open = True
        self.healed = False
        self.topic = TopicId(0)
        self.partitions = partitions
        self.machines: list[Machine] = []
        findings = context.connections.cluster.findings
        retries = RetryCheck(semantics, findings)
        self.leases = LeaseCheck(ATTEMPTS, self.interrupted, findings, self._settled_of, retries)
        self.delayed = DelayedMessages(context, TOPIC)
        self.groups = list(semantics)
        self.all_groups = self.groups + ([SHARE_GROUP] if queue_features.SHARES in self.features else [])
        self.history = QueueHistory(ATTEMPTS, semantics, tally=context.tally)
        self._settings = queue_features.draw_settings(
            self.world.stream("queue settings"), self.features, self.all_groups
        )
        self.leases.was_reset = self.history.was_reset
        self.history.keeps_expired = bool(self._settings.get("queue_dead_letters"))
        declared = self._settings.get("cleanup_groups") or self.all_groups
        self.history.undeclared = {group for group in self.all_groups if group not in declared}
        self._ledger = QueueLedger(findings)
        self._ledger.when_settled.append(retries.applied)
        context.connections.cluster.on_apply.append(self._ledger.applied)
        self._created_at = 0.0  # when the newest topic of this name was known to exist
        self.deleted_at = inf  # when the operator first asked to delete the topic

    def interrupted(self, machine: Machine) -> None:
        """Record that other workers may now receive the messages that this one held."""
        self.history.interrupted.setdefault(machine.name, []).append(self.world.now)

    def count(self, name: str, by: int = 1) -> None:
        self.context.connections.cluster.count(name, by)

    # ---- creating topics

    async def create_again(self, machine: Machine) -> None:
        """Create the topic if it has been deleted. Exactly-once groups need it to be colocated with their results."""
        self.history.colocated = EXACTLY_ONCE in self.history.semantics.values()
        topic = await self._create(machine, TOPIC, RESULTS if self.history.colocated else "", self._settings)
        if topic > self.topic:
            self.topic, self._created_at = topic, self.world.now
            self.delayed.id = topic

    async def _create(self, machine: Machine, name: str, beside: str, settings: TopicSettings) -> TopicId:
        create = partial(Topics(machine.shell).create, name, partitions=self.partitions, colocate_with=beside)
        return TopicId((await repeat(partial(create, exist_ok=True, **settings))).id)

    # ---- the state of the nodes

    def record(self, partition: int) -> PartitionRecord:
        """Return the ledger's record of a partition of the current topic."""
        return self._ledger.partitions[self.topic, partition]

    def _settled_of(self, worker: WorkerSpec) -> Settled:
        return self._ledger.partitions[worker.topic, worker.partition].settled.get(worker.group) or Settled()

    def is_done(self, group: str, partition: int, offset: int) -> bool:
        """Return whether the message is settled or deleted on any replica."""
        record = self.record(partition)
        return offset in record.deleted or record.is_settled(group, offset)

    def term(self, partition: int) -> Term:
        """Return the leader of a partition according to the highest ballot."""
        replicas = [
            group.replica
            for process in self._processes()
            for group in process.node.groups
            if group.is_serving and (self.topic, partition) in group.machine.partitions
        ]
        terms = [Term(int(replica.leader), int(replica.ballot)) for replica in replicas]
        return max(terms, key=lambda term: term.ballot, default=Term(0, 0))

    def rebuilds(self, term: Term) -> int:
        """Return how often a leader has discarded dispatchers, for a damaged key index or an injected exception."""
        leaders = [process.node for process in self._processes() if process.id == term.node]
        names = ("key_index_damage", "key_index_stalls", "dispatchers_discarded")
        return sum(int(node.counters.get(name, 0)) for node in leaders for name in names)

    def _processes(self) -> list[Process]:
        cluster = self.context.connections.cluster
        return [process for node in cluster.members if (process := cluster.process_of(node)) is not None]


async def repeat[T](call: Callable[[], Awaitable[T]]) -> T:
    """Repeat a call until it succeeds. Its topic may be created meanwhile."""
    while True:
        try:
            return await call()
        except CorgiError as error:
            if not error.retryable and error.code not in ("outcome-unknown", "unknown-topic"):
                raise
            await asyncio.sleep(RETRY_S)
