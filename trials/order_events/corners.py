"""Corners of consumer groups. Each prints what a client observes, for comparison with `--kafka`."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor

import confluent_kafka as ck
from confluent_kafka import ConsumerGroupTopicPartitions, TopicPartition
from confluent_kafka.admin import NewPartitions, OffsetSpec
from rig import Rig, running

CORNERS = []


def corner(function):
    CORNERS.append(function)
    return function


def attempt(call, *arguments, **options):
    try:
        result = call(*arguments, **options)
    except ck.KafkaException as error:
        return error.args[0].name()
    if isinstance(result, list):
        return [(p.partition, p.error.name() if p.error else p.offset) for p in result]
    return result or "ok"


class Reader:
    def __init__(self, case: Case, topics: list[str], options: dict) -> None:
        self.seen, self.events = [], []
        config = {"bootstrap.servers": case.rig.servers, "group.id": case.name, "group.protocol": case.protocol}
        config |= {"auto.offset.reset": "earliest", "enable.auto.commit": False, "log_level": 0}
        config |= {"topic.metadata.refresh.interval.ms": 2000, **options}
        if config["group.protocol"] == "classic":
            config = {"heartbeat.interval.ms": 1000, **config}
        self.consumer = ck.Consumer(config)
        self.subscribe(topics)

    def subscribe(self, topics: list[str]) -> None:
        hooks = {
            f"on_{kind}": lambda _, parts, kind=kind: parts and self.events.append(f"{kind}{len(parts)}")
            for kind in ("assign", "revoke", "lost")
        }
        self.consumer.subscribe(topics, **hooks)

    def poll(self) -> None:
        try:
            for message in self.consumer.consume(100, 0.1):
                if error := message.error():
                    self.events.append(error.name() + (f" {error.str()}" if "FATAL" in error.name() else ""))
                else:
                    self.seen.append(message.value().decode())
        except ck.KafkaException as error:
            self.events.append(str(error))

    def commit(self, **options):
        return attempt(self.consumer.commit, asynchronous=False, **options)

    def __repr__(self) -> str:
        return f"<{len(self.seen)} read, {len(set(self.seen))} distinct, {self.events[:8]}>"


class Case:
    def __init__(self, rig: Rig, name: str, protocol: str) -> None:
        self.rig, self.admin, self.protocol = rig, rig.admin, protocol
        self.name = f"{name}-{protocol}"
        self.readers = []
        self.count = 0
        self.producer = ck.Producer({"bootstrap.servers": rig.servers, "enable.idempotence": True, "log_level": 0})
        rig.create(self.name, 2)

    def send(self, count: int = 10, topic: str = "", partitions: int = 2, producer=None) -> None:
        producer = self.producer if producer is None else producer
        for _ in range(count):
            self.count += 1
            producer.produce(topic or self.name, str(self.count), str(self.count % 4), self.count % partitions)
        assert producer.flush(30) == 0

    def reader(self, instance: str = "", topics: list[str] | None = None, options: dict | None = None) -> Reader:
        static = {"group.instance.id": instance} if instance else {}
        self.readers.append(Reader(self, topics or [self.name], static | (options or {})))
        return self.readers[-1]

    def close(self, reader: Reader) -> None:
        self.readers.remove(reader)
        reader.consumer.close()

    def poll(self, seconds: float = 5) -> None:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            for reader in self.readers:
                reader.poll()

    def transactional(self) -> ck.Producer:
        producer = ck.Producer({"bootstrap.servers": self.rig.servers, "transactional.id": self.name, "log_level": 0})
        producer.init_transactions(30)
        producer.begin_transaction()
        return producer

    def delete(self, topic: str = "") -> None:
        self.admin.delete_topics([topic or self.name])[topic or self.name].result()

    def offsets(self):
        request = [ConsumerGroupTopicPartitions(self.name)]
        parts = self.admin.list_consumer_group_offsets(request)[self.name].result().topic_partitions
        return sorted((p.partition, p.offset) for p in parts)

    def rewind(self):
        request = [ConsumerGroupTopicPartitions(self.name, [TopicPartition(self.name, p, 1) for p in (0, 1)])]
        return attempt(lambda: self.admin.alter_consumer_group_offsets(request)[self.name].result().topic_partitions)

    def describe(self):
        group = self.admin.describe_consumer_groups([self.name])[self.name].result()
        members = sorted((m.group_instance_id or "", len(m.assignment.topic_partitions)) for m in group.members)
        return group.state.name, members


@corner
def recreated(c: Case):
    c.send()
    reader = c.reader()
    c.poll()
    yield reader.commit()
    c.delete()
    c.rig.create(c.name, 2)
    c.send(30)
    c.poll(12)
    yield reader, reader.commit(), c.offsets()


@corner
def recreated_slowly(c: Case):
    c.send()
    reader = c.reader(options={"enable.auto.commit": True})
    c.poll()
    c.delete()
    c.poll(6)
    c.rig.create(c.name, 3)
    c.send(30)
    c.poll(12)
    yield reader, c.offsets()


@corner
def one_of_two_deleted(c: Case):
    c.rig.create(other := c.name + "2", 2)
    c.send()
    c.send(topic=other)
    reader = c.reader(topics=[c.name, other])
    c.poll()
    c.delete(other)
    yield reader.commit(), c.offsets()
    c.send()
    c.poll()
    yield reader, reader.commit(), c.offsets(), c.describe()


@corner
def static_restart(c: Case):
    one, two = c.reader("one"), c.reader("two")
    c.poll(7)
    c.close(one)
    c.poll(6)
    yield c.describe(), c.rewind()
    one = c.reader("one")
    c.send()
    c.poll()
    yield one, two, c.describe()


@corner
def static_with_new_topics(c: Case):
    c.rig.create(other := c.name + "2", 2)
    one = c.reader("one")
    c.poll()
    c.close(one)
    one = c.reader("one", [other])
    c.send(4)
    c.send(topic=other)
    c.poll(8)
    yield one, c.describe()


@corner
def static_twice(c: Case):
    old = c.reader("one")
    c.poll()
    new = c.reader("one")
    c.poll()
    c.send()
    c.poll(3)
    yield old, new


@corner
def static_changes_protocol(c: Case):
    old = c.reader("one")
    c.send()
    c.poll()
    old.commit()
    c.close(old)
    new = c.reader("one", options={"group.protocol": "classic" if c.protocol == "consumer" else "consumer"})
    c.send(4)
    c.poll(55)
    yield new


@corner
def static_misses_growth(c: Case):
    one, two = c.reader("one"), c.reader("two")
    c.poll(7)
    c.close(one)
    c.admin.create_partitions([NewPartitions(c.name, 4)])[c.name].result()
    c.poll(4)
    one = c.reader("one")
    c.send(20, partitions=4)
    c.poll(8)
    yield one, two, c.describe()


@corner
def slow_poll(c: Case, instance: str = ""):
    session = {"session.timeout.ms": 6000} if c.protocol == "classic" else {}
    reader = c.reader(instance, options={"max.poll.interval.ms": 6000, **session})
    c.send()
    c.poll()
    time.sleep(9)
    yield reader.commit()
    c.send()
    c.poll(8)
    yield reader, reader.commit()


@corner
def slow_static_poll(c: Case):
    yield from slow_poll(c, "one")


@corner
def resubscribed(c: Case, instance: str = ""):
    reader = c.reader(instance, options={"enable.auto.commit": True})
    for _ in range(3):
        c.send()
        c.poll(4)
        reader.consumer.unsubscribe()
        c.poll(0.3)
        reader.subscribe([c.name])
    c.poll()
    yield reader, c.describe()


@corner
def resubscribed_static(c: Case):
    yield from resubscribed(c, "one")


@corner
def late_topics(c: Case):
    reader = c.reader(topics=[f"^{c.name}\\..*", c.name + "2"])
    c.poll(3)
    for suffix in (".eu", "2"):
        c.rig.create(c.name + suffix, 2)
        c.send(topic=c.name + suffix)
    c.poll(15)
    yield reader, reader.commit()


@corner
def commit_after_revocation(c: Case):
    one = c.reader()
    c.send()
    c.poll()
    two = c.reader()
    c.poll()
    yield one.commit(offsets=[TopicPartition(c.name, p, 3) for p in (0, 1)]), c.offsets()
    c.poll(3)
    yield one, two


@corner
def commit_for_another_topic(c: Case):
    c.rig.create(other := c.name + "2", 1)
    one = c.reader()
    c.poll()
    yield one.commit(offsets=[TopicPartition(other, 0, 0)])
    producer = c.transactional()
    group = one.consumer.consumer_group_metadata()
    yield attempt(producer.send_offsets_to_transaction, [TopicPartition(other, 0, 0)], group, 10)
    yield attempt(producer.commit_transaction, 10), c.offsets()


@corner
def transaction_across_rebalance(c: Case):
    one = c.reader()
    c.send()
    c.poll()
    producer = c.transactional()
    positions = one.consumer.position(one.consumer.assignment())
    producer.send_offsets_to_transaction(positions, one.consumer.consumer_group_metadata(), 10)
    two = c.reader()
    c.poll(6)
    yield attempt(producer.commit_transaction, 10)
    c.send(4)
    c.poll()
    yield one, two, c.offsets()


@corner
def transaction_keeps_partition(c: Case):
    """Another partition moves between a poll and its commit."""
    one = c.reader()
    c.send()
    c.poll()
    producer, group = c.transactional(), one.consumer.consumer_group_metadata()
    c.reader()
    c.poll()
    yield attempt(producer.send_offsets_to_transaction, one.consumer.position(one.consumer.assignment()), group, 10)


@corner
def zombie_transaction(c: Case):
    """A member leaves, another handles its messages, and it returns before its first transaction commits."""
    one = c.reader()
    c.send()
    c.poll()
    producer, group = c.transactional(), one.consumer.consumer_group_metadata()
    positions = one.consumer.position(one.consumer.assignment())
    one.consumer.unsubscribe()
    two = c.reader()
    c.poll()
    yield two, two.commit()
    c.close(two)
    one.subscribe([c.name])
    c.poll()
    yield one, attempt(producer.send_offsets_to_transaction, positions, group, 10)
    yield attempt(producer.commit_transaction, 10)


@corner
def transaction_across_deletion(c: Case):
    c.rig.create(other := c.name + "2", 2)
    producer = c.transactional()
    c.send(producer=producer)
    c.send(topic=other, producer=producer)
    c.delete(other)
    c.rig.create(other, 2)
    yield attempt(producer.commit_transaction, 10)
    for _ in range(2):
        attempt(producer.begin_transaction)
        c.send(4, other, producer=producer)
        yield (outcome := attempt(producer.commit_transaction, 10))
        if outcome != "ok":
            yield attempt(producer.abort_transaction, 10)
    reader = c.reader(topics=[c.name, other])
    c.poll()
    yield reader


@corner
def reset(c: Case):
    one = c.reader()
    c.send()
    c.poll()
    yield one.commit(), c.rewind(), attempt(c.admin.delete_consumer_groups([c.name])[c.name].result)
    c.close(one)
    time.sleep(1)
    yield c.describe(), c.rewind()
    two = c.reader()
    c.poll()
    yield two


@corner
def live_reset(c: Case):
    if c.rig.is_kafka:
        return
    one = c.reader("one", options={"enable.auto.commit": True, "auto.commit.interval.ms": 200})
    c.send()
    c.poll()
    with ThreadPoolExecutor() as pool:
        done = pool.submit(c.rig.corgi, "group", "reset", c.name, c.name, "--to=earliest")
        c.poll(15)
    yield done.result(), one, c.offsets()


@corner
def retention(c: Case):
    c.rig.create(topic := c.name + "2", 2, {"retention.ms": "4000", "segment.ms": "1000"})
    c.send(topic=topic)
    one = c.reader(topics=[topic])
    c.poll(3)
    one.commit()
    c.close(one)
    c.send(topic=topic)
    time.sleep(20)
    for spec in (OffsetSpec.earliest(), OffsetSpec.max_timestamp(), OffsetSpec.for_timestamp(1)):
        yield [future.result().offset for future in c.admin.list_offsets({TopicPartition(topic, 0): spec}).values()]
    two = c.reader(topics=[topic])
    c.poll(3)
    c.send(4, topic)
    c.poll(3)
    yield two


@corner
def compaction(c: Case):
    config = {"cleanup.policy": "compact", "segment.ms": "500", "max.compaction.lag.ms": "1000"}
    c.rig.create(topic := c.name + "2", 2, config)
    producer = c.transactional()
    for end in (producer.commit_transaction, producer.abort_transaction) * 4:
        c.send(40, topic, producer=producer)
        end(10)
        producer.begin_transaction()
        time.sleep(1)
    time.sleep(10)
    one = c.reader(topics=[topic])
    c.poll()
    yield one, sorted(one.seen)[-4:]


def observe(rig: Rig, function, protocol: str) -> str:
    notes = []
    case = Case(rig, function.__name__, protocol)
    try:
        for note in function(case):
            notes.append(repr(note))  # noqa: PERF401 (a failure keeps the earlier notes)
    except (ck.KafkaException, AssertionError) as error:
        notes.append(f"FAILED {error!r}")
    for reader in case.readers:
        reader.consumer.close()
    return f"{case.name}: {' | '.join(notes)}"


if __name__ == "__main__":
    names = [argument for argument in sys.argv[1:] if argument != "--kafka"]
    chosen = [function for function in CORNERS if not names or function.__name__ in names]
    with running() as cluster, ThreadPoolExecutor(14) as threads:
        for future in [threads.submit(observe, cluster, f, p) for f in chosen for p in ("classic", "consumer")]:
            print(future.result(), flush=True)
