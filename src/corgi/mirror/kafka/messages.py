"""The Kafka messages that the mirror needs as a client, and that ``corgi.broker.kafka`` does not declare as structs."""

from typing import Annotated, NamedTuple

from corgi.broker.kafka.apis import (
    api_versions,
    describe_acls,
    describe_configs,
    find_coordinator,
    list_groups,
    list_offsets,
    offset_fetch,
    offset_for_leader_epoch,
    sasl_authenticate,
    sasl_handshake,
)
from corgi.broker.kafka.apis.metadata import Wanted
from corgi.broker.kafka.codec import NO_UUID, Body, Int8, Int16, Int32, Int64, Since, Until, Uuid, read_body
from corgi.broker.kafka.primitives import Reader


class MetadataRequest(Body, frozen=True):
    """Requests all topics, unless it names some. It creates none."""

    topics: tuple[Wanted, ...] | None = None
    create: bool = False
    cluster_operations: Annotated[bool, Since(8), Until(10)] = False
    topic_operations: Annotated[bool, Since(8)] = False


class Broker(Body, frozen=True):
    node: Int32
    host: str
    port: Int32
    rack: str | None


class PartitionMetadata(Body, frozen=True):
    error: Int16
    partition: Int32
    leader: Int32
    epoch: Int32
    replicas: tuple[Int32, ...]
    in_sync: tuple[Int32, ...]
    offline: tuple[Int32, ...]


class TopicMetadata(Body, frozen=True):
    error: Int16
    name: str | None
    topic_id: Annotated[Uuid, Since(10)] = NO_UUID
    internal: bool = False
    partitions: tuple[PartitionMetadata, ...] = ()
    operations: Annotated[Int32, Since(8)] = 0

    @property
    def hex_id(self) -> str:
        """The topic's ID, or "" if it has none."""
        return "" if self.topic_id == NO_UUID else self.topic_id.hex()


class MetadataResponse(Body, frozen=True):
    throttle_ms: Int32
    brokers: tuple[Broker, ...]
    cluster: str | None
    controller: Int32
    topics: tuple[TopicMetadata, ...]
    operations: Annotated[Int32, Since(8), Until(10)] = 0


class FetchPartition(Body, frozen=True):
    partition: Int32
    current_epoch: Int32
    offset: Int64
    last_epoch: Annotated[Int32, Since(12)] = -1
    start: Int64 = -1
    bytes_max: Int32 = 0


class FetchTopic(Body, frozen=True):
    name: Annotated[str, Until(12)] = ""
    topic_id: Annotated[Uuid, Since(13)] = NO_UUID
    partitions: tuple[FetchPartition, ...] = ()


class FetchRequest(Body, frozen=True):
    """A read-committed fetch without a session."""

    replica: Int32 = -1
    wait_ms: Int32 = 0
    bytes_min: Int32 = 1
    bytes_max: Int32 = 0
    isolation: Int8 = 1
    session: Int32 = 0
    session_epoch: Int32 = -1
    topics: tuple[FetchTopic, ...] = ()
    forgotten: tuple[Int32, ...] = ()
    rack: Annotated[str, Since(11)] = ""


class Aborted(Body, frozen=True):
    producer_id: Int64
    first: Int64


class FetchedPartition(Body, frozen=True):
    partition: Int32
    error: Int16
    end: Int64
    stable: Int64
    start: Int64
    aborted: tuple[Aborted, ...] | None
    preferred_replica: Annotated[Int32, Since(11)] = -1
    records: bytes | None = None


class FetchedTopic(Body, frozen=True):
    name: Annotated[str, Until(12)] = ""
    topic_id: Annotated[Uuid, Since(13)] = NO_UUID
    partitions: tuple[FetchedPartition, ...] = ()


class FetchResponse(Body, frozen=True):
    throttle_ms: Int32
    error: Int16
    session: Int32
    topics: tuple[FetchedTopic, ...]


class ClientApi(NamedTuple):
    """An API with the versions that the mirror speaks, and the first of them that is flexible (KIP-482)."""

    key: int
    name: str
    lowest: int
    highest: int
    flexible: int
    response: type[Body]


# The lowest versions are those of Kafka 2.1, the first with leader epochs for consumers (KIP-320).
APIS: dict[type[Body], ClientApi] = {
    FetchRequest: ClientApi(1, "Fetch", 10, 13, 12, FetchResponse),
    list_offsets.Request: ClientApi(2, "ListOffsets", 4, 6, 6, list_offsets.Response),
    MetadataRequest: ClientApi(3, "Metadata", 7, 12, 9, MetadataResponse),
    offset_fetch.Request: ClientApi(9, "OffsetFetch", 5, 7, 6, offset_fetch.Response),
    find_coordinator.Request: ClientApi(10, "FindCoordinator", 2, 3, 3, find_coordinator.Response),
    list_groups.Request: ClientApi(16, "ListGroups", 2, 4, 3, list_groups.Response),
    sasl_handshake.Request: ClientApi(17, "SaslHandshake", 1, 1, 2, sasl_handshake.Response),
    api_versions.Request: ClientApi(18, "ApiVersions", 0, 0, 3, api_versions.Response),
    offset_for_leader_epoch.Request: ClientApi(23, "OffsetForLeaderEpoch", 2, 4, 4, offset_for_leader_epoch.Response),
    describe_acls.Request: ClientApi(29, "DescribeAcls", 1, 2, 2, describe_acls.Response),
    describe_configs.Request: ClientApi(32, "DescribeConfigs", 2, 4, 4, describe_configs.Response),
    sasl_authenticate.Request: ClientApi(36, "SaslAuthenticate", 0, 1, 2, sasl_authenticate.Response),
}


def decode_response(api: ClientApi, version: int, frame: memoryview) -> Body:
    """Decode a response that begins after its correlation ID. Raises CorgiError "malformed-frame"."""
    reader = Reader(frame)
    reader.left = len(frame)  # a large cluster's metadata has more elements than a request may have
    flexible = version >= api.flexible
    if flexible:
        reader.skip_tags()
    return read_body(api.response, version, reader, flexible=flexible)
