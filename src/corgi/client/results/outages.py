"""A circuit breaker, so that the batches that need an unavailable partition do not take all slots of a worker."""

from collections.abc import Awaitable, Callable

from corgi.base.errors import CorgiError
from corgi.client.results.watch import is_outage

PROBES_MAX = 4


class Outages:
    """Remembers the partitions whose last request has failed, and lets only a few requests wait for them."""

    def __init__(self) -> None:
        self._unavailable: set[tuple[str, int]] = set()
        self._probes = 0

    async def send[T](self, topic: str, partition: int, request: Callable[[], Awaitable[T]]) -> T:
        """Return the answer to a request, or raise "overloaded" without sending it."""
        is_probe = (topic, partition) in self._unavailable
        if is_probe and self._probes >= PROBES_MAX:
            raise CorgiError("overloaded", f"partition {partition} of the topic {topic!r} is unavailable")
        self._probes += is_probe
        try:
            answer = await request()
        except CorgiError as error:
            if is_outage(error):
                self._unavailable.add((topic, partition))
            raise
        finally:
            self._probes -= is_probe
        self._unavailable.discard((topic, partition))
        return answer
