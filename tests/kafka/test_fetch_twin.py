"""A consumer's long-lived fetch state, compared with a twin that asks on a new connection each time."""

import random
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from access_world import come
from fetch_world import Consumer, Name, Position, partitions_of
from kafka_world import KafkaNode
from sasl_world import user
from transactional_producer import Producer

from corgi.base.auth.access import Access, Kind, Operation, Rule
from corgi.base.auth.security import Security
from corgi.base.cluster.command import CommandKind
from corgi.base.ids import Ballot
from corgi.core.state.commands import encode_epoch, encode_log_start
from corgi.wire.messages import DeleteTopic

TOPICS = ("a", "b", "c")
PARTITIONS = 2
STEPS = 70
USERS = [user("alice"), user("root")]


def security(readable: set[str]) -> Security:
    rules = [Rule("alice", True, Operation.READ, Kind.TOPIC, name) for name in sorted(readable)]
    return Security(USERS, access=Access(rules, ["root"]))


class History:
    """Random changes of a node, and of the partitions that a consumer wants."""

    def __init__(self, seed: int, version: int, *, sessions: bool) -> None:
        self.random = random.Random(seed)
        self.world = KafkaNode()
        self.node = self.world.node
        self.ids = {name: self.node.create(name, PARTITIONS) for name in TOPICS}
        self.producer = Producer(self.world, timeout_ms=600_000)
        self.producer.client = come(self.world, "root")
        self.readable = set(TOPICS)
        self.world.context.authority.configure(security(self.readable))
        self.producer.client.session.caller.refresh()
        self.consumer = Consumer(come(self.world, "alice"), version, sessions=sessions)
        self.positions = {(self.consumer.key(name), i): Position(0) for name in TOPICS for i in range(PARTITIONS)}
        self.isolation = seed % 2
        self.in_transaction = False
        self.ballot = 1
        self.known: dict[Name, Any] = {}  # the consumer's view: each partition's last answer, without its records

    def change(self) -> None:
        changes = [self.append, self.transact, self.trim, self.elect, self.grant, self.recreate, self.move, self.seek]
        (change,) = self.random.choices([*changes, self.end_transaction], [4, 3, 2, 1, 1, 0.5, 1, 2, 2])
        change(self.random.choice(TOPICS), self.random.randrange(PARTITIONS))

    def group(self, name: str, partition: int) -> Any:
        return self.node.groups[self.node.group_of(self.ids[name], partition)]

    def apply(self, group: Any, kind: CommandKind, body: bytes) -> None:
        self.node.apply(group, [self.node.command(kind, body)])
        self.node.requests.applied(group)

    def append(self, name: str, partition: int) -> None:
        self.node.produce(self.ids[name], partition, self.random.randbytes(5))

    def transact(self, name: str, partition: int) -> None:
        if self.producer.add(name, partition) == [0]:
            self.producer.put(self.ids[name], partition, b"t")
            self.in_transaction = True

    def end_transaction(self, _name: str, _partition: int) -> None:
        if self.in_transaction:
            self.producer.end(commit=self.random.random() < 0.5)
            self.in_transaction = False

    def trim(self, name: str, partition: int) -> None:
        start = self.random.randint(0, self.node.log(self.ids[name], partition).end)
        body = encode_log_start([(self.ids[name], partition, start)])
        self.apply(self.group(name, partition), CommandKind.LOG_START, body)

    def elect(self, name: str, partition: int) -> None:
        self.ballot += 1
        self.apply(self.group(name, partition), CommandKind.EPOCH, encode_epoch(1, Ballot(self.ballot)))

    def grant(self, name: str, _partition: int) -> None:
        """Change the rules, but leave the consumer connected, which a node does only if it gains rights."""
        self.readable ^= {name}
        self.world.context.authority.configure(security(self.readable))
        self.consumer.client.session.caller.refresh()

    def recreate(self, name: str, _partition: int) -> None:
        self.node.client().call(DeleteTopic(name))
        self.ids[name] = self.node.create(name, PARTITIONS)

    def move(self, name: str, partition: int) -> None:
        """Compare the answers while the partition's Paxos group is hosted elsewhere."""
        group = self.group(name, partition)
        group.newest_set = SimpleNamespace(nodes=())
        group.is_serving = False
        self.compare()
        group.is_serving = True

    def seek(self, name: str, partition: int) -> None:
        key = (self.consumer.key(name), partition)
        if self.positions.pop(key, None) is None or self.random.random() < 0.7:
            end = self.node.log(self.ids[name], partition).end
            epoch = self.random.choice([-1, self.group(name, partition).epoch])
            self.positions[key] = Position(self.random.choice([0, end, end, end, end + 1]), epoch)

    def compare(self) -> None:
        twin = Consumer(come(self.world, "alice"), self.consumer.version, sessions=False)
        expected = partitions_of(twin.fetch(self.positions, isolation_level=self.isolation))
        self.node.requests.session_closed(twin.client.session)
        got = partitions_of(self.consumer.fetch(self.positions, isolation_level=self.isolation))
        if self.consumer.sessions:
            assert got.keys() <= expected.keys()
            assert {name: got.get(name) or self.known[name] for name in self.positions} == expected
        else:
            assert list(got.items()) == list(expected.items())
        for name, found in got.items():
            self.known[name] = replace(found, records=b"", aborted_transactions=() if self.isolation else None)
            if self.random.random() < 0.8:
                self.advance(name, found)

    def advance(self, name: Name, found: Any) -> None:
        if found.error_code and found.high_watermark < 0:
            self.positions[name] = self.positions[name]._replace(epoch=-1)
        elif found.records or found.error_code:
            offset = found.last_stable_offset if self.isolation else found.high_watermark
            self.positions[name] = self.positions[name]._replace(offset=offset)

    def rotate(self) -> None:
        for name in list(self.positions)[: self.random.randrange(3)]:
            self.positions[name] = self.positions.pop(name)


@pytest.mark.parametrize("sessions", [False, True])
@pytest.mark.parametrize("version", [11, 16])
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.long
def test_kept_state_answers_like_a_new_connection(seed: int, version: int, sessions: bool) -> None:
    history = History(seed, version, sessions=sessions)
    for _ in range(STEPS):
        for _ in range(history.random.randrange(3)):
            history.change()
        history.rotate()
        history.compare()
