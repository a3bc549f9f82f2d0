"""The number of batches in flight to a node, at low and high latency."""

from unittest.mock import Mock

import pytest
from tests.client.model_cluster import ModelCluster

from corgi.client.core.batch import GroupQueue
from corgi.client.core.options import BATCH_BYTES, ClientOptions
from corgi.client.core.pace import BUSY_REQUESTS, FLOOD_RECORDS, FLOOD_S, Pace

TICK_S = 0.001


def stream(trip_s: float, ticks: int, options: ClientOptions) -> tuple[int, float]:
    """Publish one message per millisecond to a node that responds after ``trip_s``.

    Return the peak number of requests in flight and the mean latency of a message.
    """
    cluster = ModelCluster(options=options)
    clock = cluster.clock
    out: list[tuple[float, object]] = []
    took: list[float] = []
    most = 0
    for _ in range(ticks):
        began = clock.time
        outcome, _ = cluster.publish(b"value")
        outcome.when_done(lambda began=began: took.append(clock.time - began))
        for _ in range(10):  # ten time steps per published message
            cluster.pass_time(TICK_S / 10)
            out += [(clock.time + trip_s, request) for request in cluster.produces]
            cluster.produces.clear()
            most = max(most, len(out))
            while out and out[0][0] <= clock.time + 1e-9:
                _, request = out.pop(0)
                request.reply(cluster.apply(request))  # type: ignore[attr-defined]
                cluster.settle()
    settled = took[len(took) // 4 :]
    return most, sum(settled) / len(settled)


def test_a_near_node_gets_two_requests_at_once() -> None:
    assert stream(0.003, 100, ClientOptions())[0] == 2


def test_distant_node_gets_a_full_pipeline() -> None:
    most, took_s = stream(0.020, 400, ClientOptions())
    assert most == 5
    assert took_s < 0.024  # 0.030 with two requests in flight


def test_in_flight_limit_of_one_is_respected() -> None:
    assert stream(0.020, 200, ClientOptions(requests_in_flight=1))[0] == 1


@pytest.mark.parametrize(
    ("own", "others", "trip_s", "full", "allowed"),
    [
        (1, BUSY_REQUESTS, 0.001, False, False),
        (0, BUSY_REQUESTS, 0.001, False, True),
        (1, BUSY_REQUESTS - 1, 0.001, False, True),
        (1, BUSY_REQUESTS, 0.020, False, True),
        (1, BUSY_REQUESTS, 0.001, True, True),
    ],
)
def test_a_second_small_request_waits_while_nearby_nodes_are_busy(own, others, trip_s, full, allowed) -> None:
    pace, group = Pace(2), GroupQueue(1, -1)
    pace.answered(1, trip_s)
    group.requests, group.ready = own, {Mock(sealed=full, stale=False): None}
    assert pace.allows(group, 1, 0.0, own + others) == allowed


def flood(records: int, iterations: int, value: bytes = b"value") -> tuple[ModelCluster, int]:
    """Publish in each loop iteration of 1 ms to a node that responds in the next. Return the number of requests."""
    cluster, requests = ModelCluster(), 0
    cluster.publish(b"first")
    cluster.settle()
    for _ in range(iterations):
        earlier, cluster.produces[:] = cluster.produces[:], []
        cluster.clock.time += TICK_S
        for _ in range(records):
            cluster.publish(value)
        cluster.client.flush()
        requests += len(cluster.produces)
        for request in earlier:
            request.reply(cluster.apply(request))
    return cluster, requests


def test_a_publisher_in_a_tight_loop_sends_large_batches_at_a_bounded_interval() -> None:
    assert flood(FLOOD_RECORDS, round(5.5 * FLOOD_S / TICK_S))[1] == 5


def test_a_publisher_of_few_records_never_waits() -> None:
    assert flood(FLOOD_RECORDS - 1, 50)[1] == 50


def test_full_batches_never_wait() -> None:
    assert flood(FLOOD_RECORDS, 5, bytes(BATCH_BYTES // FLOOD_RECORDS))[1] >= 5


def test_gathered_records_are_sent_in_the_first_iteration_without_new_ones() -> None:
    cluster, requests = flood(FLOOD_RECORDS, 3)
    woken = []
    cluster.client._wake = lambda: woken.append(True)
    for _ in range(FLOOD_RECORDS):
        cluster.publish(b"value")
    cluster.client.flush()
    assert (requests, cluster.produces, woken) == (0, [], [True])
    cluster.client.flush()
    cluster.apply(*cluster.produces)
    assert len(cluster.values()) == 1 + 4 * FLOOD_RECORDS
