"""Kafka's error codes, and the mapping from Corgi's errors to them.

The code decides whether a client retries, refreshes its metadata, splits a batch or gives up. So each error maps to the
code that causes the right reaction, not to the one with the most similar name.
"""

from collections.abc import Callable, Mapping
from enum import IntEnum

from corgi.base.errors import BY_CODE


class Code(IntEnum):
    """The codes that Corgi uses, with Kafka's names."""

    UNKNOWN_SERVER_ERROR = -1
    NONE = 0
    OFFSET_OUT_OF_RANGE = 1
    CORRUPT_MESSAGE = 2
    UNKNOWN_TOPIC_OR_PARTITION = 3
    LEADER_NOT_AVAILABLE = 5
    NOT_LEADER_OR_FOLLOWER = 6
    REQUEST_TIMED_OUT = 7
    MESSAGE_TOO_LARGE = 10
    OFFSET_METADATA_TOO_LARGE = 12
    COORDINATOR_LOAD_IN_PROGRESS = 14
    COORDINATOR_NOT_AVAILABLE = 15
    NOT_COORDINATOR = 16
    INVALID_TOPIC_EXCEPTION = 17
    NOT_ENOUGH_REPLICAS = 19
    INVALID_REQUIRED_ACKS = 21
    ILLEGAL_GENERATION = 22
    INCONSISTENT_GROUP_PROTOCOL = 23
    INVALID_GROUP_ID = 24
    UNKNOWN_MEMBER_ID = 25
    INVALID_SESSION_TIMEOUT = 26
    REBALANCE_IN_PROGRESS = 27
    TOPIC_AUTHORIZATION_FAILED = 29
    GROUP_AUTHORIZATION_FAILED = 30
    CLUSTER_AUTHORIZATION_FAILED = 31
    INVALID_TIMESTAMP = 32
    UNSUPPORTED_SASL_MECHANISM = 33
    ILLEGAL_SASL_STATE = 34
    UNSUPPORTED_VERSION = 35
    TOPIC_ALREADY_EXISTS = 36
    INVALID_PARTITIONS = 37
    INVALID_REPLICATION_FACTOR = 38
    INVALID_REPLICA_ASSIGNMENT = 39
    INVALID_CONFIG = 40
    NOT_CONTROLLER = 41
    INVALID_REQUEST = 42
    UNSUPPORTED_FOR_MESSAGE_FORMAT = 43
    POLICY_VIOLATION = 44
    OUT_OF_ORDER_SEQUENCE_NUMBER = 45
    INVALID_PRODUCER_EPOCH = 47
    INVALID_TXN_STATE = 48
    INVALID_PRODUCER_ID_MAPPING = 49
    INVALID_TRANSACTION_TIMEOUT = 50
    CONCURRENT_TRANSACTIONS = 51
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53
    SECURITY_DISABLED = 54
    OPERATION_NOT_ATTEMPTED = 55
    KAFKA_STORAGE_ERROR = 56
    SASL_AUTHENTICATION_FAILED = 58
    UNKNOWN_PRODUCER_ID = 59
    NON_EMPTY_GROUP = 68
    GROUP_ID_NOT_FOUND = 69
    FETCH_SESSION_ID_NOT_FOUND = 70
    INVALID_FETCH_SESSION_EPOCH = 71
    FENCED_LEADER_EPOCH = 74
    UNKNOWN_LEADER_EPOCH = 75
    UNSUPPORTED_COMPRESSION_TYPE = 76
    OFFSET_NOT_AVAILABLE = 78
    MEMBER_ID_REQUIRED = 79
    GROUP_MAX_SIZE_REACHED = 81
    FENCED_INSTANCE_ID = 82
    ELECTION_NOT_NEEDED = 84
    GROUP_SUBSCRIBED_TO_TOPIC = 86
    INVALID_RECORD = 87
    UNSTABLE_OFFSET_COMMIT = 88
    THROTTLING_QUOTA_EXCEEDED = 89
    PRODUCER_FENCED = 90
    RESOURCE_NOT_FOUND = 91
    DUPLICATE_RESOURCE = 92
    UNACCEPTABLE_CREDENTIAL = 93
    UNKNOWN_TOPIC_ID = 100
    TRANSACTIONAL_ID_NOT_FOUND = 105
    FETCH_SESSION_TOPIC_ID_ERROR = 106
    FENCED_MEMBER_EPOCH = 110
    UNRELEASED_INSTANCE_ID = 111
    UNSUPPORTED_ASSIGNOR = 112
    STALE_MEMBER_EPOCH = 113
    MISMATCHED_ENDPOINT_TYPE = 114
    UNSUPPORTED_ENDPOINT_TYPE = 115
    TRANSACTION_ABORTABLE = 120
    INVALID_RECORD_STATE = 121
    SHARE_SESSION_NOT_FOUND = 122
    INVALID_SHARE_SESSION_EPOCH = 123
    INVALID_REGULAR_EXPRESSION = 128
    SHARE_SESSION_LIMIT_REACHED = 133


_MEANING = {
    "unknown-topic": Code.UNKNOWN_TOPIC_OR_PARTITION,
    "unknown-partition": Code.UNKNOWN_TOPIC_OR_PARTITION,
    "partition-not-open": Code.UNKNOWN_TOPIC_OR_PARTITION,  # retriable: clients refresh their metadata
    "topic-exists": Code.TOPIC_ALREADY_EXISTS,
    "invalid-topic-name": Code.INVALID_TOPIC_EXCEPTION,
    "invalid-argument": Code.INVALID_REQUEST,
    "record-too-large": Code.MESSAGE_TOO_LARGE,
    "corrupt-batch": Code.CORRUPT_MESSAGE,
    "invalid-record": Code.INVALID_RECORD,
    "topic-mirrored": Code.POLICY_VIOLATION,
    "topic-frozen": Code.POLICY_VIOLATION,
    "offset-out-of-range": Code.OFFSET_OUT_OF_RANGE,
    "out-of-order-sequence": Code.OUT_OF_ORDER_SEQUENCE_NUMBER,
    "producer-fenced": Code.INVALID_PRODUCER_EPOCH,
    "no-quorum": Code.NOT_ENOUGH_REPLICAS,
    "not-leader": Code.NOT_LEADER_OR_FOLLOWER,
    "timeout": Code.REQUEST_TIMED_OUT,
    "overloaded": Code.REQUEST_TIMED_OUT,  # retried with the same sequence, and without new metadata
    "disk-full": Code.KAFKA_STORAGE_ERROR,
    "topic-full": Code.KAFKA_STORAGE_ERROR,
    "recovering": Code.NOT_LEADER_OR_FOLLOWER,
    "unsettled": Code.REQUEST_TIMED_OUT,
    "record-damaged": Code.KAFKA_STORAGE_ERROR,  # retried while the node repairs it
    "record-lost": Code.CORRUPT_MESSAGE,
    "consumer-fenced": Code.ILLEGAL_GENERATION,
    "unknown-member": Code.UNKNOWN_MEMBER_ID,
    "unknown-group": Code.GROUP_ID_NOT_FOUND,
    "group-not-empty": Code.NON_EMPTY_GROUP,
    "transaction-fenced": Code.PRODUCER_FENCED,
    "transaction-ended": Code.INVALID_TXN_STATE,
    "transaction-aborted": Code.INVALID_TXN_STATE,
    "transaction-in-progress": Code.CONCURRENT_TRANSACTIONS,
    "unknown-transaction": Code.TRANSACTIONAL_ID_NOT_FOUND,
    "inconsistent-protocol": Code.INCONSISTENT_GROUP_PROTOCOL,
    "member-id-required": Code.MEMBER_ID_REQUIRED,
    "generation-over": Code.ILLEGAL_GENERATION,
    "member-epoch-over": Code.STALE_MEMBER_EPOCH,
    "spool-full": Code.NOT_ENOUGH_REPLICAS,
    "rebalancing": Code.REBALANCE_IN_PROGRESS,
    "instance-fenced": Code.FENCED_INSTANCE_ID,
    "checkpoint-unstable": Code.UNSTABLE_OFFSET_COMMIT,
    "invalid-session-timeout": Code.INVALID_SESSION_TIMEOUT,
    "metadata-too-large": Code.OFFSET_METADATA_TOO_LARGE,
}

_TRANSIENT = (
    "no-quorum", "timeout", "overloaded", "disk-full", "unsettled", "transaction-in-progress", "not-leader",
    "recovering", "topic-full",
)  # fmt: skip


def _mapping(*changes: Mapping[str, Code]) -> Callable[[int], Code]:
    """Return a function from Corgi's error numbers to codes. ``changes`` override the default mapping."""
    meaning = {code: mapped for change in (_MEANING, *changes) for code, mapped in change.items()}
    by_number = {0: Code.NONE, **{BY_CODE[code].number: mapped for code, mapped in meaning.items()}}
    return lambda error: by_number.get(error, Code.UNKNOWN_SERVER_ERROR)


# Clients retry different errors for each API. Any other error stops a consumer, or aborts a transaction that was
# committed. ``tests/kafka/test_error_codes.py`` lists their reactions.

code_of = _mapping()
"""For Produce and topic administration."""

reading_code_of = _mapping(dict.fromkeys(_TRANSIENT, Code.NOT_LEADER_OR_FOLLOWER))
"""For Fetch, ListOffsets and OffsetForLeaderEpoch: the client looks up the leader and retries."""

transaction_code_of = _mapping(
    dict.fromkeys(_TRANSIENT, Code.COORDINATOR_LOAD_IN_PROGRESS),
    {"transaction-in-progress": Code.CONCURRENT_TRANSACTIONS, "unknown-transaction": Code.INVALID_PRODUCER_ID_MAPPING},
)
"""For transactional producers: the request is retried, regardless of the first attempt's outcome."""

joining_code_of = _mapping(
    dict.fromkeys(_TRANSIENT, Code.NOT_ENOUGH_REPLICAS),
    {"transaction-fenced": Code.INVALID_PRODUCER_EPOCH, "unknown-transaction": Code.INVALID_PRODUCER_ID_MAPPING},
)
"""For a Produce that adds its partitions to a transaction."""

_IN_GROUPS = {
    **dict.fromkeys(_TRANSIENT, Code.COORDINATOR_NOT_AVAILABLE),
    "not-leader": Code.NOT_COORDINATOR,
    "recovering": Code.NOT_COORDINATOR,
    "invalid-argument": Code.INVALID_GROUP_ID,
    "record-too-large": Code.UNKNOWN_SERVER_ERROR,
    "too-many-groups": Code.POLICY_VIOLATION,
    "too-many-members": Code.GROUP_MAX_SIZE_REACHED,
}

group_code_of = _mapping(_IN_GROUPS)
"""For requests to a group coordinator: the client looks up the coordinator and retries."""

offset_fetch_code_of = _mapping(
    _IN_GROUPS,
    dict.fromkeys(_TRANSIENT, Code.COORDINATOR_LOAD_IN_PROGRESS),
    {"not-leader": Code.NOT_COORDINATOR, "recovering": Code.NOT_COORDINATOR},
)
"""For OffsetFetch, where the Java client treats COORDINATOR_NOT_AVAILABLE as fatal."""

share_code_of = _mapping(
    dict.fromkeys(_TRANSIENT, Code.NOT_LEADER_OR_FOLLOWER),
    {
        "unknown-member": Code.SHARE_SESSION_NOT_FOUND,
        "generation-over": Code.INVALID_SHARE_SESSION_EPOCH,
        "too-many-subscriptions": Code.SHARE_SESSION_LIMIT_REACHED,
        "too-many-groups": Code.POLICY_VIOLATION,
        "not-delivered": Code.INVALID_RECORD_STATE,
    },
)
"""For ShareFetch and ShareAcknowledge."""

consumer_group_code_of = _mapping(
    _IN_GROUPS,
    {
        "member-epoch-over": Code.FENCED_MEMBER_EPOCH,
        "instance-fenced": Code.UNRELEASED_INSTANCE_ID,
        "invalid-argument": Code.INVALID_REQUEST,
        "too-many-partitions": Code.INVALID_REQUEST,
        "too-many-groups": Code.INVALID_REQUEST,
    },
)
"""For ConsumerGroupHeartbeat."""

share_group_code_of = _mapping(_IN_GROUPS, {"generation-over": Code.FENCED_MEMBER_EPOCH})
"""For requests to a share group's coordinator."""

group_config_code_of = _mapping(
    _IN_GROUPS, dict.fromkeys(("invalid-argument", "unsupported-version"), Code.INVALID_CONFIG)
)
"""For AlterConfigs and IncrementalAlterConfigs of a group."""
