"""The queue workload of a run: one topic with its publisher, consumer groups and operator.

The workload draws from its own random streams. After publishing stops, every message must be settled within a bounded
time. The workers then leave, and an auditor reads everything back.
"""

from collections.abc import Collection
from functools import partial

from corgi.core.state.machine import Machine as StateMachine
from corgi.core.state.queues.settled import Settled
from corgi.core.state.queues.settlement_records import SettledKey
from corgi.lab.history.model import OK, UNKNOWN, Violation
from corgi.lab.sim.checks.queue_traces import check_traces
from corgi.lab.sim.checks.queues import MessageId, check_queues
from corgi.lab.sim.clients import queue_features
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.job_topic import JobTopic
from corgi.lab.sim.clients.machines import Machine, Program
from corgi.lab.sim.clients.once_topic import OnceTopic
from corgi.lab.sim.clients.poll_topic import PollTopic
from corgi.lab.sim.clients.queue_audit import audit
from corgi.lab.sim.clients.queue_context import RESULTS, TOPIC, QueueContext
from corgi.lab.sim.clients.queue_operator import QueueOperator
from corgi.lab.sim.clients.queue_publisher import QueuePublisher
from corgi.lab.sim.clients.queue_workers import QueueWorker, draw
from corgi.lab.sim.clients.share_members import ShareGroup
from corgi.lab.sim.clients.timed_topic import TimedTopic
from corgi.lab.sim.world import World

SHARE = 0.15  # of the seeds have queues
QUIET_POLLS = 10  # a message that is due may still be on its way between two Paxos groups
RETENTION_LOSSES = "queue_messages_lost_to_retention"
OVERTAKES_MIN = 3  # a leader that dies right after a deletion does not report it
POLL_S = 0.02  # between checks of which worker holds which message


def wanted(world: World, asked: bool | None) -> bool:
    """Return whether a run has queues. With ``asked`` None the seed decides."""
    return world.stream("queues").random() < SHARE if asked is None else asked


class QueueTopic(QueueContext):
    """The workload: starts its clients, brings them to rest, and checks their history."""

    def __init__(self, context: RunContext, features: Collection[str] | None = None) -> None:
        """``features`` are names from ``queue_features``; with None the seed decides."""
        chance = self._chance = context.world.stream("queue topic")
        partitions = chance.choice((1, 2, 4))
        plans = [draw(chance, number) for number in range(chance.choice((1, 1, 2)))]
        super().__init__(context, features, partitions, {plan.group: plan.semantics for plan in plans})
        self._workers = [
            QueueWorker(self, plan, number, reads=number >= plan.workers)
            for plan in plans
            for number in range(plan.workers + plan.readers)
        ]
        self.shares = ShareGroup(self, partitions) if queue_features.SHARES in self.features else None
        self._phase = "working"
        self._quiet = 0  # consecutive polls that found nothing left to do
        self._drivers: list[Machine] = []  # the publisher, the operator and the auditor
        self._canceller: Machine | None = None

    def start(self, until: float) -> None:
        """Start publishing, and start the workers at random times before ``until`` (s)."""
        self.world.note("faults", f"queue topic with {sorted(self.features)}: {self._settings}")
        self._drivers.append(self._spawn("queue publisher", partial(self._publish, until)))
        self.delayed.last_s = until + 5.0
        self._poll()

    def heal(self) -> None:
        """Stop killing workers, and start those that are not running."""
        self.healed = True
        if self.topic:
            for worker in self._workers:
                worker.begin()

    def _spawn(self, name: str, program: Program) -> Machine:
        self.machines.append(Machine(self.context, name, program, lambda _: None))
        return self.machines[-1]

    def _poll(self) -> None:
        self.leases.check(self.world.now)
        if self.shares is not None:
            self.shares.check_locks()
        if self.open:
            self.world.after(POLL_S, self._poll)

    async def _publish(self, until: float, machine: Machine) -> None:
        self.topic = self.delayed.id = await self._create(machine, TOPIC, "", self._settings)
        await self._create(machine, RESULTS, TOPIC, {})
        for worker in self._workers:
            self.world.after(self._chance.random() ** 2 * max(0.0, until - self.world.now), worker.begin)
        if self.shares is not None:
            self.shares.start()
        if queue_features.JOBS in self.features:
            self._drivers.append(self._spawn("job operator", JobTopic(self, self._spawn).run))
        if queue_features.ONCE in self.features:
            self._drivers.append(self._spawn("once receiver", OnceTopic(self, self._spawn).run))
        if queue_features.TIMERS in self.features:
            self._drivers.append(self._spawn("timer client", TimedTopic(self.context).run))
        if queue_features.POLLS in self.features:
            self._drivers.append(self._spawn("job publisher", PollTopic(self.context, self._spawn).run))
        operator = QueueOperator(self, until)
        if operator.tasks:
            self._drivers.append(self._spawn("queue operator", operator.run))
        await QueuePublisher(self, machine).run()

    def _replicas(self, partition: int) -> dict[int, StateMachine]:
        """Return the state machines that hold a partition, by node."""
        return {
            process.id: group.machine
            for process in self._processes()
            for group in process.node.groups
            if group.is_serving and (self.topic, partition) in group.machine.partitions
        }

    def unsettled(self) -> list[str]:
        """Describe the pending timers, and the stored messages that some group has not settled."""
        waiting = self.delayed.waiting(self._processes())
        found = [f"{len(waiting)} timers"] if waiting else []
        for partition in range(self.partitions):
            record = self.record(partition)
            if queue_features.SETTLED in self.features and record.start < record.end:
                found.append(f"partition {partition} is not reclaimed")
            for group in self.all_groups:
                offsets = record.settled.get(group, Settled()).open_in(record.start, record.end)
                found += [f"{group} {partition}@{offset}" for offset in offsets]
        return found

    # ---- the end of the run

    def idle(self) -> bool:
        """Advance through the final phases, and return whether they are over. Polled after publishing has stopped."""
        driven = any(machine.alive for machine in self._drivers)
        if self._phase == "working" and not driven and self.topic:
            if self.delayed.has_timers(self._processes()) and (self._canceller is None or not self._canceller.alive):
                self._canceller = self._spawn("canceller", self.delayed.cancel_all)
            self._quiet = 0 if self.unsettled() else self._quiet + 1
            if self._quiet < QUIET_POLLS:
                return False
            self._phase = "leaving"
            self.open = False
            if self.shares is not None:
                self.shares.open = False
            for machine in self.machines:
                machine.ask_to_stop()
        elif self._phase == "leaving" and not any(machine.alive for machine in self.machines):
            self._phase = "reading"
            self._drivers.append(self._spawn("queue auditor", partial(audit, self)))
        elif self._phase == "reading" and not driven:
            self._phase = "over"
        return self._phase == "over"

    def unfinished(self) -> list[str]:
        if self.idle():
            return []
        unsettled, running = self.unsettled(), [machine.name for machine in self.machines if machine.alive]
        return [
            f"queues are {self._phase}: {len(unsettled)} messages are unsettled, {unsettled[:8]}, running {running}"
        ]

    def verify(self) -> list[Violation]:
        """Check the history. The nodes must still be running."""
        history = self.history
        history.sends += self.delayed.sends(self._processes())
        history.bursts = self.delayed.ordered_bursts()
        for partition in range(self.partitions):
            history.full_tables |= {(g, partition): full for g, full in self.record(partition).full_tables.items()}
        found = self._drop_deleted_topics()
        if self._phase != "over":
            return found + check_queues(history, over=False)  # the run reports separately that it is stuck
        self._add_final_state()
        self.context.history.other_operations += len(history.handled) + len(history.sends)
        self.count("timers_cancelled", len(self.delayed.cancelled))
        self.count("queue_messages_handled", len(history.handled))
        self.count("queue_dead_letters", sum(dead.total() for dead in history.dead.values()))
        found += check_queues(history) + self._check_retention_reports()
        if self.shares is not None:
            found += self.shares.verify(history)
        records = self._ledger.partitions.values()
        stored_at = {one.value: record.stored_at[at] for record in records for at, one in record.messages.items()}
        return [*found, *check_traces(history), *self.delayed.check_times(stored_at)]

    def _check_retention_reports(self) -> list[Violation]:
        """Check that the nodes counted the unhandled messages that retention deleted."""
        overtakes = sum(self.record(partition).overtakes for partition in range(self.partitions))
        counted = self.context.connections.cluster.coverage[RETENTION_LOSSES]
        counted += sum(int(process.node.counters.get(RETENTION_LOSSES, 0)) for process in self._processes())
        exemption = "leader may have died" if overtakes < OVERTAKES_MIN else ""
        if not (overtakes and self.context.tally.fails("retention-unreported", not counted, exemption)):
            return []
        text = f"retention deleted unhandled messages {overtakes} times, but {RETENTION_LOSSES} is 0"
        return [Violation("retention-unreported", text, self.world.now)]

    def _add_final_state(self) -> None:
        history, was_full = self.history, self.context.time.disk_was_full
        for partition in range(self.partitions):
            record = self.record(partition)
            history.stored[partition] = [(offset, message.value) for offset, message in record.messages.items()]
            history.keys |= {message.value: message.key for message in record.messages.values()}
            history.expired |= {MessageId(group, partition, offset) for group, offset in record.expired}
            history.no_space |= {(partition, at) for at, time in record.deleted.items() if was_full(time)}
            if self.features & {queue_features.RETENTION, queue_features.SETTLED}:
                history.deleted[partition] = set(record.deleted)
                history.joined_at |= {(g, partition): record.joined_at.get(g, record.start) for g in self.all_groups}
            for group in self.groups:
                key = SettledKey(group, self.topic, partition)
                history.done[group, partition] = {
                    node: machine.settled.find(key) for node, machine in self._replicas(partition).items()
                }

    def _drop_deleted_topics(self) -> list[Violation]:
        """Limit the history to the current topic. Return a violation for each delivery that matches no stored
        message."""
        history = self.history
        stored = {
            (partition, offset, message.key, message.value): topic
            for (topic, partition), record in self._ledger.partitions.items()
            for offset, message in record.messages.items()
        }
        topics = [stored.get((*one.place[1:], one.key.encode(), one.value)) for one in history.handled]
        found = [
            Violation("inconsistent-offsets", f"{one.worker} received {one.value!r} as {one.place}", one.started)
            for one, topic in zip(history.handled, topics, strict=True)
            if topic is None
        ]
        history.handled = [one for one, topic in zip(history.handled, topics, strict=True) if topic == self.topic]
        history.settled = history.settled_in.get(self.topic, {})
        deleted = {value for (*_, value), topic in stored.items() if topic != self.topic}
        deleted |= self._ledger.closed_with - {value for *_, value in stored}
        history.sends = [send for send in history.sends if deleted.isdisjoint(send.values)]
        for send in history.sends:
            if send.producer == "delayed" and send.status == OK and send.invoked < self._created_at:
                send.status = UNKNOWN  # the timer may have been deleted with its topic
        for reset in history.resets:
            if reset.began < self._created_at:
                reset.ended = float("inf")  # it may have applied to either topic
        return found

    def wind_up(self) -> None:
        for machine in self.machines:
            machine.wind_up()
