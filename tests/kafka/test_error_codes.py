"""How Kafka clients react to each error code, per API. A transient failure must never be fatal to them.

The sets hold the codes that the Java client, librdkafka, aiokafka and franz-go all retry. Any other code is fatal for
at least one of them: it throws, fails the consumer, or aborts a transaction whose commit was in progress.
"""

from collections.abc import Callable

import pytest

from corgi.base.errors import BY_CODE
from corgi.broker.kafka import errors
from corgi.broker.kafka.errors import Code

MOVED = {Code.NOT_LEADER_OR_FOLLOWER, Code.UNKNOWN_TOPIC_OR_PARTITION, Code.KAFKA_STORAGE_ERROR}
COORDINATOR = {Code.COORDINATOR_NOT_AVAILABLE, Code.NOT_COORDINATOR}
WAITS = {Code.COORDINATOR_LOAD_IN_PROGRESS, Code.CONCURRENT_TRANSACTIONS}

ASKED_AGAIN: dict[str, tuple[Callable[[int], Code], set[Code]]] = {
    "Produce": (errors.code_of, MOVED | {Code.NOT_ENOUGH_REPLICAS, Code.REQUEST_TIMED_OUT}),
    "Fetch": (errors.reading_code_of, MOVED),
    "ListOffsets": (errors.reading_code_of, MOVED),
    "OffsetForLeaderEpoch": (errors.reading_code_of, MOVED),
    "JoinGroup": (errors.group_code_of, COORDINATOR | {Code.COORDINATOR_LOAD_IN_PROGRESS}),
    "SyncGroup": (errors.group_code_of, COORDINATOR | {Code.REBALANCE_IN_PROGRESS}),
    "Heartbeat": (errors.group_code_of, COORDINATOR | {Code.REBALANCE_IN_PROGRESS}),
    "ConsumerGroupHeartbeat": (errors.consumer_group_code_of, COORDINATOR | {Code.COORDINATOR_LOAD_IN_PROGRESS}),
    "OffsetCommit": (errors.group_code_of, COORDINATOR | {Code.COORDINATOR_LOAD_IN_PROGRESS}),
    "OffsetFetch": (errors.offset_fetch_code_of, {Code.COORDINATOR_LOAD_IN_PROGRESS, Code.NOT_COORDINATOR}),
    "InitProducerId": (errors.transaction_code_of, COORDINATOR | WAITS),
    "AddPartitionsToTxn": (errors.transaction_code_of, COORDINATOR | WAITS),
    "AddOffsetsToTxn": (errors.transaction_code_of, COORDINATOR | WAITS),
    "TxnOffsetCommit": (errors.group_code_of, COORDINATOR | {Code.COORDINATOR_LOAD_IN_PROGRESS}),
    "EndTxn": (errors.transaction_code_of, COORDINATOR | WAITS),
}
PASSING = ("no-quorum", "timeout", "overloaded", "disk-full", "unsettled", "not-leader", "recovering")


@pytest.mark.parametrize("api", ASKED_AGAIN)
@pytest.mark.parametrize("error", PASSING)
def test_transient_errors_map_to_retryable_codes(api: str, error: str) -> None:
    told, asked_again = ASKED_AGAIN[api]
    assert BY_CODE[error].retryable
    assert told(BY_CODE[error].number) in asked_again


def test_success_and_unmapped_errors_have_codes() -> None:
    for told, _ in ASKED_AGAIN.values():
        assert told(0) == Code.NONE
        assert told(BY_CODE["invariant-failed"].number) == Code.UNKNOWN_SERVER_ERROR
