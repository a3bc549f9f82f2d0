"""``mq.leases`` of the synchronous API."""

from __future__ import annotations

from collections.abc import Sequence

from corgi.base.errors import CorgiError
from corgi.client import corgi as asynchronous
from corgi.client.arguments import Duration
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.consume.leases.receipts import Leased, Verdict
from corgi.client.consume.retry_policy import ATTEMPTS
from corgi.client.publish.publishing import Key


class Leases:
    """``mq.leases``, as in the asynchronous client."""

    def __init__(self, thread: LoopThread, mq: asynchronous.Corgi) -> None:
        self._thread = thread
        self._leases = mq.leases

    def receive(
        self,
        topic: str,
        *,
        group: str,
        limit: int = 1,
        wait: Duration = "20s",
        lease: Duration = "30s",
        attempts: int = ATTEMPTS,
        key: Key = None,
    ) -> list[Leased]:
        return self._thread.call(
            lambda: self._leases.receive(
                topic, group=group, limit=limit, wait=wait, lease=lease, attempts=attempts, key=key
            )
        )

    def settle(self, topic: str, verdicts: Sequence[Verdict]) -> list[CorgiError | None]:
        return self._thread.call(lambda: self._leases.settle(topic, verdicts))

    def extend(self, topic: str, receipt: str, lease: Duration) -> None:
        self._thread.call(lambda: self._leases.extend(topic, receipt, lease))
