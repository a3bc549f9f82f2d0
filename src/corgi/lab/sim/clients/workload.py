"""The workload of a run: topics created at the start and later, and all kinds of producers and readers."""

from collections.abc import Collection
from typing import override

from corgi.base import errors
from corgi.lab.history.model import OK, Partition
from corgi.lab.sim.clients import classic_members
from corgi.lab.sim.clients.available_topic import AvailableTopic
from corgi.lab.sim.clients.classic_members import ClassicGroup
from corgi.lab.sim.clients.client import TRANSIENT, Client, failure
from corgi.lab.sim.clients.consumers import INPUT
from corgi.lab.sim.clients.context import RunContext, Topic
from corgi.lab.sim.clients.offset_queries import OffsetUser
from corgi.lab.sim.clients.population import Population
from corgi.lab.sim.clients.producers import IdempotentProducer, PlainProducer
from corgi.lab.sim.clients.queue_topic import QueueTopic
from corgi.lab.sim.clients.readers import EndAsker, Poller, Subscriber
from corgi.lab.sim.clients.sdk import SdkClient
from corgi.lab.sim.clients.topic_churn import TopicUser
from corgi.wire.messages import (
    AlterTopic,
    CreateTopic,
    DeleteTopic,
    Metadata,
    MetadataReply,
    Status,
    StatusReply,
    TopicInfo,
    TopicReply,
    WireMessage,
)

RETRY_S = 0.1
TIMEOUT_MS = 1_500
PADDINGS = (0, 0, 300, 1_000)  # extra bytes in each record, for logs of short and of long records
REQUEST_RECORDS = 100  # far more than a request has; a request is one record of the log
OFFSET_USERS = (0, 0, 1)


class Administrator(Client):
    """Creates, grows and deletes topics, retrying until confirmed, and periodically requests status or metadata."""

    def __init__(self, context: RunContext, name: str) -> None:
        super().__init__(context, name)
        self.todo: list[tuple[str, Topic]] = []
        self._doubtful = False  # an earlier attempt of the current task may have succeeded

    @override
    def start(self) -> None:
        super().start()
        self.world.after(0.5, self._poll)

    def order(self, what: str, topic: Topic) -> None:
        """Queue a task: ``what`` is "create", "grow" (to ``topic.partitions``) or "delete"."""
        self.todo.append((what, topic))
        if len(self.todo) == 1:
            self._next()

    @override
    def connected(self) -> None:
        self._next()

    @override
    def idle(self) -> bool:
        return not self.todo

    def _next(self) -> None:
        if not self.todo or self.session is None or self._pending:
            return
        what, topic = self.todo[0]
        message: WireMessage
        if what == "create":
            message = CreateTopic(topic.name, topic.partitions, topic.config, topic.colocate_with, -1, TIMEOUT_MS)
        elif what == "grow":
            message = AlterTopic(topic.name, topic.partitions, {}, TIMEOUT_MS)
        else:
            message = DeleteTopic(topic.name, TIMEOUT_MS)
        self.ask(message, b"", lambda reply, _: self._answered(what, topic, reply))

    def _answered(self, what: str, topic: Topic, reply: WireMessage | None) -> None:
        error = failure(reply)
        if isinstance(reply, TopicReply):
            error = reply.error
            if error == errors.OK or self._was_done(what, error):
                if what == "create" and reply.topic is None:
                    self.ask(Metadata((topic.name,)), b"", lambda answer, _: self._found(what, topic, answer))
                else:
                    self._done(what, topic, reply.topic)
                return
        self.context.tally.judge("unjustified-refusal")
        if error is not None and error != -1 and error not in TRANSIENT:
            text = f"to {what} {topic.name} was refused with {errors.BY_NUMBER[error].code}"
            self.context.violate("unjustified-refusal", text)
        self._doubtful = True
        if error != -1:
            self.world.after(RETRY_S, self._next)

    def _was_done(self, what: str, error: int) -> bool:
        """Return whether the error means that a rival, or an attempt whose response was lost, already did the task."""
        if what == "create":
            return error == errors.TOPIC_EXISTS
        return what == "delete" and error == errors.UNKNOWN_TOPIC and self._doubtful

    def _found(self, what: str, topic: Topic, reply: WireMessage | None) -> None:
        if isinstance(reply, MetadataReply):
            for info in reply.topics:
                if info.name == topic.name and not info.error:
                    self._done(what, topic, info)
                    return
        if reply is not None:
            self.world.after(RETRY_S, self._next)

    def _done(self, what: str, topic: Topic, info: TopicInfo | None) -> None:
        self.context.history.other_operations += 1
        self.todo.pop(0)
        self._doubtful = False
        if what == "delete":
            topic.gone = True
        elif info is not None:
            self._compare(what, topic, info)
        self._next()

    def _compare(self, what: str, topic: Topic, info: TopicInfo) -> None:
        """Check that all clients that create or grow a topic get the same description."""
        self.context.tally.judge("wrong-topic")
        if topic.id and topic.id != info.topic:
            self.context.violate("wrong-topic", f"{topic.name} has the id {topic.id} for some, {info.topic} for others")
        if len(info.groups) < (topic.partitions if what == "grow" else topic.open):
            self.context.violate("wrong-topic", f"{topic.name} was to {what}: {len(info.groups)} partitions")
        topic.id = info.topic
        topic.open = max(topic.open, len(info.groups))

    def _poll(self) -> None:
        if self.context.reading:
            self.world.after(1.0 + self.chance.random(), self._poll)
            self.ask(Status() if self.chance.random() < 0.5 else Metadata(), b"", self._seen)

    def _seen(self, reply: WireMessage | None, _: bytes) -> None:
        if isinstance(reply, StatusReply | MetadataReply):
            self.context.history.other_operations += 1
        self._next()


class Workload:
    """All clients of a run."""

    def __init__(
        self,
        context: RunContext,
        *,
        busy: bool | None = None,
        groups: bool | None = None,
        transactions: bool | None = None,
        classic: bool | None = None,
        queues: bool = False,
        queue_features: Collection[str] | None = None,
        background: bool = True,
        available: AvailableTopic | None = None,
    ) -> None:
        """``busy`` sends bursts of requests, so that several slots are in flight.

        ``groups``, ``transactions``, ``classic`` and ``queues`` enable those workloads. With None the seed decides.
        """
        self.context = context
        self.world = context.world
        self.chance = chance = context.world.stream("workload")
        # otherwise a request may not fit in a segment
        most = context.connections.cluster.options.segment_bytes // REQUEST_RECORDS
        context.padding = min(context.world.stream("padding").choice(PADDINGS), most)
        self._grows = chance.random() < 0.5  # whether t1 grows; then no topic is colocated with it
        self.administrators = [Administrator(context, "admin"), Administrator(context, "rival")]
        interval, burst = chance.choice(((0.15, 1), (0.3, 1), (0.4, 4)))
        if busy:
            interval, burst = 0.25, 4
        self.idempotent = [
            IdempotentProducer(context, f"p{number}", interval, chance.choice((1, 3, 5)), burst)
            for number in range(chance.choice((1, 2)))
        ]
        self.sdk = [SdkClient(context, f"x{number}", interval) for number in range(chance.choice((1, 2)))]
        self.plain = [PlainProducer(context, f"q{number}", 0.3) for number in range(chance.choice((0, 1, 2)))]
        self.readers: list[Client] = [
            *(Poller(context, f"f{number}", 3) for number in range(chance.choice((1, 2)))),
            *(Subscriber(context, f"s{number}", 4) for number in range(chance.choice((1, 2)))),
            EndAsker(context, "e0", 0.5),
        ]
        self.topic_users = [TopicUser(context, f"r{number}", 0.25) for number in range(chance.choice((0, 2, 3)))]
        count = context.world.stream("surveyors").choice(OFFSET_USERS)
        self.offset_users = [OffsetUser(context, f"w{number}", 0.7) for number in range(count)]
        self.population = Population(context, groups=groups, transactions=transactions)
        if self.population.groups:  # the other producers may never choose their topic
            self.plain.append(PlainProducer(context, "group-input", 0.3, INPUT))
        drawn = context.world.stream("classic")
        some = drawn.random() < classic_members.SHARE if classic is None else classic
        self.classic = ClassicGroup(context, drawn) if some else None
        self.queues = QueueTopic(context, queue_features) if queues else None
        self.available = available
        self._background = background

    @property
    def clients(self) -> list[Client | SdkClient]:
        return [*self.writers, *self.readers] if self._background else [*self.administrators]

    @property
    def writers(self) -> list[Client | SdkClient]:
        others: list[Client | SdkClient] = [
            *self.idempotent,
            *self.plain,
            *self.sdk,
            *self.topic_users,
            *self.offset_users,
        ]
        return [*self.administrators, *(others if self._background else ())]

    def start(self, until: float, also: Topic | None = None) -> None:
        """Start the clients and create topics, some at random times before ``until`` (s). ``also`` is an extra
        topic."""
        for client in self.clients:
            client.start()
        if self._background:
            self._make_topics(until)
        if also is not None:
            self.context.topics[also.name] = also
            self.administrators[0].order("create", also)
        if self.classic is not None:
            self.context.topics[self.classic.topic.name] = self.classic.topic
            self.administrators[0].order("create", self.classic.topic)
            self.classic.start()
        for topic in self.population.topics:
            self.administrators[0].order("create", topic)
        self.population.start(until)
        if self.queues is not None:
            self.queues.start(until)

    def _make_topics(self, until: float) -> None:
        """Create the topics of the background clients, some of them later."""
        names = iter(range(1, 100))
        for _ in range(self.chance.choice((1, 2))):
            self._make(next(names), "")
        for _ in range(self.chance.choice((0, 1, 2))):
            when = self.world.now + self.chance.random() * until
            self.world.at(when, self._make, next(names), "" if self._grows else self.chance.choice(("", "t1")))
        if self._grows:
            self.world.at(self.chance.random() * until, self._grow)
        self.world.at(self.chance.random() * until, self._make_and_delete)
        if self.chance.random() < 0.7:
            config = {"retention_bytes": self.chance.choice(("300", "2000", "8000"))}
            partitions = self.world.stream("retention").choice((1, 2, 4))
            topic = self.context.topics["brief"] = Topic("brief", partitions, config=config)
            self.administrators[0].order("create", topic)
        for user in self.offset_users:
            self.context.topics[user.topic.name] = user.topic
            self.administrators[0].order("create", user.topic)
        self._make_compacted()

    def heal(self) -> None:
        """Stop injecting client faults."""
        self.population.heal()
        if self.classic is not None:
            self.classic.heal()
        if self.queues is not None:
            self.queues.heal()

    def record_results(self) -> None:
        """Add the final state of groups and transactional clients to the history."""
        self.population.record_results()
        if self.classic is not None:
            self.classic.record_results()

    def _make_compacted(self) -> None:
        """Create a compacted topic in most runs, drawing from a separate stream."""
        chance = self.world.stream("compaction")
        if chance.random() < 0.7:
            config = {
                "cleanup": chance.choice(("compact", "compact", "compact,delete")),
                "min_cleanable_dirty_ratio": chance.choice(("0", "0.3")),
                "delete_retention_ms": chance.choice(("0", "500", "2500")),
                "min_compaction_lag_ms": chance.choice(("0", "0", "700")),
            }
            topic = self.context.topics["keyed"] = Topic("keyed", chance.choice((1, 2)), config=config)
            self.context.history.compacted |= {Partition(topic.name, number) for number in range(topic.partitions)}
            self.administrators[0].order("create", topic)

    def _make(self, number: int, colocate_with: str) -> None:
        partitions = self.chance.choice((1, 2, 4))
        if colocate_with:
            partitions = self.context.topics[colocate_with].partitions
        topic = Topic(f"t{number}", partitions, colocate_with=colocate_with)
        self.context.topics[topic.name] = topic
        self.administrators[0].order("create", topic)
        if self.chance.random() < 0.5:
            self.administrators[1].order("create", topic)  # the second request hits a guard

    def _grow(self) -> None:
        topic = self.context.topics["t1"]
        if topic.open:
            topic.partitions = topic.open + 1
            self.administrators[0].order("grow", topic)

    def _make_and_delete(self) -> None:
        topic = Topic("short-lived", 2)
        self.administrators[1].order("create", topic)
        self.administrators[1].order("delete", topic)

    def idle(self) -> bool:
        """Return whether every write has an outcome."""
        if not all(client.idle() for client in self.writers):
            return False
        loads = (self.population, self.classic, self.queues, self.available)
        return all(load.idle() for load in loads if load is not None)

    def progress(self) -> dict[str, int]:
        """Return the amount of work that each enabled workload has done, at the end of a run."""
        history, coverage = self.context.history, self.context.connections.cluster.coverage
        done = {}
        if self._background:
            done["producers"] = sum(send.status == OK for send in history.sends)
            done["readers"] = sum(len(read.records) for read in history.reads)
        if self._background and self.population.groups:  # they consume what the producers write
            done["consumer groups"] = coverage["group_attempts"]
        if self.population.transactional:
            done["transactions"] = len(history.transactions) + len(history.results)
        if self.classic is not None:
            done["classic group"] = coverage["classic_generations"]
        if self.queues is not None:
            done["queues"] = len(self.queues.history.sends)
        if self.available is not None:
            done["spools"] = self.available.published
        return done

    def unfinished(self) -> list[str]:
        classic = self.classic.unfinished() if self.classic is not None else []
        waiting = [client.describe() for client in self.clients if not client.idle()]
        queues = self.queues.unfinished() if self.queues is not None else []
        waiting += self.available.unfinished() if self.available is not None else []
        return [*waiting, *self.population.unfinished(), *classic, *queues]

    def wind_up(self) -> None:
        """Finish the client processes after the run."""
        self.population.wind_up()
        if self.queues is not None:
            self.queues.wind_up()
        if self.available is not None:
            self.available.wind_up()
