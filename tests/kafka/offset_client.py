"""A byte-level client of Kafka's offset APIs, which works with a node in memory and with a real single broker."""

import datetime
import itertools
import uuid
from collections.abc import Callable
from typing import Any, NamedTuple

from kafka_world import KafkaNode, fields_of, nested, request

COMMIT, FETCH, JOIN, LEAVE, SYNC, LIST, CREATE, DELETE_TOPICS = 8, 9, 11, 13, 14, 16, 19, 20
INIT, ADD_OFFSETS, END, STAGE, DELETE_GROUPS, DELETE, LIST_TRANSACTIONS, HEARTBEAT = 22, 25, 26, 28, 42, 47, 66, 68
MINUTE = datetime.timedelta(minutes=1)
ATTEMPTS_MAX = 600
_numbers = itertools.count(1)


class Member(NamedTuple):
    """The identity in a commit. ``generation`` is the member epoch under KIP-848."""

    id: str = ""
    generation: int = -1
    instance: str | None = None


class Transactional(NamedTuple):
    name: str
    id: int
    epoch: int


NOBODY = Member()


class OffsetClient:
    """Requests for a new consumer group and a new topic. Errors are returned by name, and success as "NONE"."""

    def __init__(
        self, call: Callable[[Any], Any], pause: Callable[[], None], partitions: int = 2, *, is_kafka: bool = False
    ) -> None:
        self.is_kafka = is_kafka
        self._call = call
        self._pause = pause
        self.group = self.topic = f"offsets-{uuid.uuid4().hex[:8]}"
        self.create_topic(partitions)

    @classmethod
    def of_node(cls, world: KafkaNode, partitions: int = 2) -> OffsetClient:
        client = world.client()
        return cls(lambda asked: client.call(asked, wait_s=0.3), lambda: world.node.wait(0.1), partitions)

    def differs(self, *, kafka: Any, corgi: Any) -> Any:
        """Return this broker's result, for a difference that docs/reference/kafka.md lists."""
        return kafka if self.is_kafka else corgi

    def ask(self, key: int, version: int, **fields: Any) -> Any:
        return self._call(fields_of(request(key, version), **fields))

    def until(self, condition: Callable[[], Any]) -> Any:
        for _ in range(ATTEMPTS_MAX):
            if result := condition():
                return result
            self._pause()
        raise AssertionError("the condition was never met")

    def create_topic(self, partitions: int) -> None:
        topic = nested(request(CREATE, 5), "topics")
        wanted = topic(name=self.topic, num_partitions=partitions, replication_factor=-1, assignments=(), configs=())
        self.ask(CREATE, 5, topics=(wanted,), timeout=MINUTE)
        self.until(lambda: self.commit(0, group=f"probe-{self.group}") == "NONE")

    def delete_topic(self) -> None:
        self.ask(DELETE_TOPICS, 5, topic_names=(self.topic,), timeout=MINUTE)
        self.until(lambda: self.commit(0, group=f"probe-{self.group}") != "NONE")

    # -- offsets --------------------------------------------------------------------------------------------------

    def commit(self, offset: int, member: Member = NOBODY, *, version: int = 9, **more: Any) -> str:
        return self._commit(COMMIT, version, offset, member, {}, **more)

    def stage(
        self, producer: Transactional, offset: int, member: Member = NOBODY, *, version: int = 3, **more: Any
    ) -> str:
        """Send AddOffsetsToTxn and TxnOffsetCommit."""
        self.until(lambda: not self.ask(ADD_OFFSETS, 3, group_id=self.group, **fields_for(producer)).error_code)
        return self.stage_only(producer, offset, member, version=version, **more)

    def stage_only(
        self, producer: Transactional, offset: int, member: Member = NOBODY, *, version: int = 3, **more: Any
    ) -> str:
        return self._commit(STAGE, version, offset, member, fields_for(producer), **more)

    def _commit(
        self,
        key: int,
        version: int,
        offset: int,
        member: Member,
        producer: dict[str, Any],
        *,
        partitions: Any = (0,),
        metadata: str | None = "",
        epoch: int = -1,
        group: str | None = None,
    ) -> str:
        """Commit ``offset`` in the first of ``partitions``, one more in the next, and so on."""
        topic = nested(request(key, version), "topics")
        part = nested(topic, "partitions")
        common = {"committed_leader_epoch": epoch, "committed_metadata": metadata}
        parts = [
            fields_of(part, partition_index=partition, committed_offset=offset + i, **common)
            for i, partition in enumerate(partitions)
        ]
        response = self.ask(
            key, version, group_id=self.group if group is None else group, member_id=member.id,
            generation_id=member.generation, generation_id_or_member_epoch=member.generation,
            group_instance_id=member.instance, topics=(topic(name=self.topic, partitions=tuple(parts)),), **producer,
        )  # fmt: skip
        return " ".join(sorted({one.error_code.name.upper() for found in response.topics for one in found.partitions}))

    def fetch(self, partition: int = 0, *, stable: bool = False, member: Member | None = None) -> int | str:
        """Return the offset, or the error."""
        group = self._fetch((partition,), stable=stable, member=member)
        one = group if group.error_code else group.topics[0].partitions[0]
        return one.error_code.name.upper() if one.error_code else one.committed_offset

    def fetch_all(self) -> list[tuple[int, int, int, str]]:
        """Return the partition, offset, leader epoch and metadata of every committed offset."""
        parts = [one for topic in self._fetch(None).topics for one in topic.partitions]
        return sorted(
            (one.partition_index, one.committed_offset, one.committed_leader_epoch, one.metadata) for one in parts
        )

    def _fetch(self, partitions: tuple[int, ...] | None, *, stable: bool = False, member: Member | None = None) -> Any:
        group = nested(request(FETCH, 9), "groups")
        topics = partitions and (nested(group, "topics")(name=self.topic, partition_indexes=partitions),)
        identity = {"member_id": member.id, "member_epoch": member.generation} if member else {}
        wanted = group(group_id=self.group, topics=topics, **identity)
        return self.ask(FETCH, 9, groups=(wanted,), require_stable=stable).groups[0]

    def delete(self, partition: int = 0) -> str:
        topic = nested(request(DELETE, 0), "topics")
        topics = (topic(name=self.topic, partitions=(nested(topic, "partitions")(partition_index=partition),)),)
        response = self.ask(DELETE, 0, group_id=self.group, topics=topics)
        return str((response.error_code or response.topics[0].partitions[0].error_code).name.upper())

    def delete_group(self) -> str:
        return str(self.ask(DELETE_GROUPS, 2, groups_names=(self.group,)).results[0].error_code.name.upper())

    def is_listed(self) -> bool:
        return any(one.group_id == self.group for one in self.ask(LIST, 3).groups)

    # -- transactions ---------------------------------------------------------------------------------------------

    def producer(self, name: str = "") -> Transactional:
        name = name or f"{self.group}-{next(_numbers)}"

        def init() -> Any:
            response = self.ask(INIT, 4, transactional_id=name, transaction_timeout=MINUTE)
            return None if response.error_code else response

        begun = self.until(init)
        return Transactional(name, begun.producer_id, begun.producer_epoch)

    def end(self, producer: Transactional, *, commit: bool = True) -> None:
        """End the transaction, and wait for its markers."""
        assert not self.ask(END, 3, committed=commit, **fields_for(producer)).error_code

        def is_complete() -> bool:
            listed = self.ask(LIST_TRANSACTIONS, 0, state_filters=(), producer_id_filters=(producer.id,))
            return all(one.transaction_state.startswith("Complete") for one in listed.transaction_states)

        self.until(is_complete)

    # -- members --------------------------------------------------------------------------------------------------

    def join(self, member: Member = NOBODY, *, sync: bool = True) -> Member:
        """Join as the only classic member, or join again. It subscribes to the topic, and gets partition 0."""
        name = len(self.topic).to_bytes(2) + self.topic.encode()
        subscription = b"\0\0\0\0\0\1" + name + b"\xff" * 4
        protocols = (nested(request(JOIN, 5), "protocols")(name="range", metadata=subscription),)
        joined = self.ask(
            JOIN, 5, group_id=self.group, session_timeout=MINUTE, rebalance_timeout=MINUTE, member_id=member.id,
            group_instance_id=member.instance, protocol_type="consumer", protocols=protocols,
        )  # fmt: skip
        if joined.error_code.name == "member_id_required":
            return self.join(member._replace(id=joined.member_id), sync=sync)
        assert not joined.error_code
        member = Member(joined.member_id, joined.generation_id, member.instance)
        if sync:
            assignment = b"\0\0\0\0\0\1" + name + b"\0\0\0\1\0\0\0\0" + b"\xff" * 4
            own = nested(request(SYNC, 3), "assignments")(member_id=member.id, assignment=assignment)
            identity = {"member_id": member.id, "generation_id": member.generation}
            synced = self.ask(
                SYNC, 3, group_id=self.group, group_instance_id=member.instance, assignments=(own,), **identity
            )
            assert not synced.error_code
        return member

    def leave(self, member: Member) -> None:
        assert not self.ask(LEAVE, 1, group_id=self.group, member_id=member.id).error_code

    def join_848(self, partitions: int = 2) -> Member:
        """Join by KIP-848, and wait for so many partitions."""
        member = Member(uuid.uuid4().hex[:22], 0)
        fields = {"rebalance_timeout": MINUTE, "subscribed_topic_names": (self.topic,), "topic_partitions": ()}

        def is_assigned() -> bool:
            nonlocal member
            response = self.heartbeat(member, **fields)
            member = member._replace(generation=response.member_epoch)
            assigned = response.assignment.topic_partitions if response.assignment else ()
            return sum(len(one.partitions) for one in assigned) == partitions

        self.until(is_assigned)
        return member

    def leave_848(self, member: Member) -> None:
        self.heartbeat(member._replace(generation=-1))

    def heartbeat(self, member: Member, **fields: Any) -> Any:
        empty = dict.fromkeys(("instance_id", "rack_id", "subscribed_topic_names", "server_assignor"))
        fields = {**empty, "topic_partitions": None, **fields}
        response = self.ask(
            HEARTBEAT, 1, group_id=self.group, member_id=member.id, member_epoch=member.generation, **fields
        )
        assert not response.error_code
        return response


def fields_for(producer: Transactional) -> dict[str, Any]:
    return {"transactional_id": producer.name, "producer_id": producer.id, "producer_epoch": producer.epoch}
