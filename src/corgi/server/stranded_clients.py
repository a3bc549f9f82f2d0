"""Disconnection of Kafka clients from a half-broken node that cannot serve them.

A Kafka client stays with a broker for as long as the connection works, and librdkafka asks for new metadata only every
five minutes. A broken connection makes it ask another broker at once, as after a crash.
"""

from collections.abc import Callable

from corgi.server import logs

FIRST_READING = 2  # by then the other nodes have taken over
REPEAT_READINGS = 10  # a client may have come back with stale metadata


class StrandedClients:
    """``dismiss`` closes the open Kafka connections, and returns their number."""

    def __init__(self, dismiss: Callable[[], int]) -> None:
        self._dismiss = dismiss
        self._readings = 0  # in a row, in which the clients were stranded

    def take_reading(self, *, stranded: bool) -> None:
        """Close the connections if their clients have been stranded for long enough."""
        self._readings = self._readings + 1 if stranded else 0
        if self._readings % REPEAT_READINGS == FIRST_READING and (count := self._dismiss()):
            logs.warning("kafka-clients-disconnected", clients=count, message="this node is impaired")
