"""The number of batches in flight to a node, at low and high latency."""

from __future__ import annotations

from tests.client.model import ModelCluster

from corgi.client.core.options import ClientOptions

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
