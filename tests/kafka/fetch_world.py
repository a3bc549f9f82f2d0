"""A consumer that sends Fetch requests as bytes, with or without a session."""

import datetime
import itertools
import uuid
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from kafka_world import KafkaClient, decoded, encoded, fields_of, nested, request

FETCH = 1
Name = tuple[Any, int]  # a topic's name or id, and a partition


class Position(NamedTuple):
    offset: int
    epoch: int = -1
    bytes_max: int = 1 << 20


def fetch_request(
    version: int, positions: Iterable[tuple[Name, Position]], forgotten: Iterable[Name] = (), **fields: Any
) -> Any:
    """Return a request in which consecutive partitions of a topic share an element, as librdkafka sends them."""
    cls = request(FETCH, version)
    topic = nested(cls, "topics")
    part = nested(topic, "partitions")
    topics = []
    for key, run in itertools.groupby(positions, lambda item: item[0][0]):
        partitions = [
            fields_of(
                part, partition=name[1], fetch_offset=at.offset, current_leader_epoch=at.epoch,
                partition_max_bytes=at.bytes_max,
            )
            for name, at in run
        ]  # fmt: skip
        topics.append(fields_of(topic, topic=key, topic_id=key, partitions=tuple(partitions)))
    gone = [
        fields_of(nested(cls, "forgotten_topics_data"), topic=key, topic_id=key, partitions=(partition,))
        for key, partition in forgotten
    ]
    defaults = {
        "replica_id": -1, "max_wait": datetime.timedelta(milliseconds=fields.pop("wait_ms", 0)), "min_bytes": 1,
        "max_bytes": 1 << 20, "isolation_level": 0, "session_id": 0, "session_epoch": -1, "rack_id": "",
    }  # fmt: skip
    return fields_of(cls, topics=tuple(topics), forgotten_topics_data=tuple(gone), **defaults | fields)


def partitions_of(response: Any) -> dict[Name, Any]:
    """Return the partitions of a response, in its order."""
    return {
        (getattr(topic, "topic_id", None) or topic.topic, int(partition.partition_index)): partition
        for topic in response.responses
        for partition in topic.partitions
    }


class Consumer:
    """With ``sessions``, it sends only the differences from its previous request, as the Java client does."""

    def __init__(self, client: KafkaClient, version: int = 16, *, sessions: bool = True) -> None:
        self.client = client
        self.version = version
        self.sessions = sessions
        self.session_id = 0
        self.epoch = 0
        self._sent: dict[Name, Position] = {}

    def key(self, name: str) -> Any:
        """Return what names an existing topic in this version."""
        context = self.client.world.context
        return uuid.UUID(bytes=context.uuid_of(context.topic(name).topic)) if self.version >= 13 else name

    def body(self, positions: Mapping[Name, Position], **fields: Any) -> bytes:
        """Return the next request."""
        known = self._sent if self.epoch else {}
        changed = [(name, at) for name, at in positions.items() if known.get(name) != at]
        forgotten = [name for name in known if name not in positions]
        self._sent = dict(positions)
        session = {"session_id": self.session_id, "session_epoch": self.epoch} if self.sessions else {}
        return encoded(fetch_request(self.version, changed, forgotten, **session | fields))

    def send(self, positions: Mapping[Name, Position], **fields: Any) -> None:
        self.client.send(FETCH, self.version, self.body(positions, **fields))

    def receive(self) -> Any:
        """Return the response, or None if there is none yet."""
        answers = self.client.answers()
        if not answers:
            return None
        ((_, body),) = answers
        response = decoded(FETCH, self.version, body)
        self.session_id = getattr(response, "session_id", 0)
        self.epoch = self.epoch + 1 if self.session_id else 0
        return response

    def fetch(self, positions: Mapping[Name, Position], **fields: Any) -> Any:
        self.send(positions, **fields)
        self.client.world.node.turns()
        return self.receive()
