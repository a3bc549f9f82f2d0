"""Fetch: a long poll over partitions, answered from the local replica.

An offset beyond the applied end may be valid if this node lags. In that case a barrier confirms the end before the poll
starts, and only an offset beyond the confirmed end is out of range.
"""

from typing import Any, override

from corgi.base.auth.access import Operation
from corgi.base.cluster.command import Buffer
from corgi.base.errors import NOT_LEADER, OFFSET_OUT_OF_RANGE, TIMEOUT, CorgiError
from corgi.base.ids import GroupId, Offset, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import on_partitions
from corgi.broker.service.barriers import Barriers
from corgi.broker.service.bounds import INT64_MAX, REQUEST_PARTITIONS_MAX, TIMEOUT_MS_MAX, check_count, check_range
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.permissions import check_readable
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.core.delivery.limits import POLL_BYTES_MAX
from corgi.core.delivery.parts import Part, PartAnswer
from corgi.core.delivery.polls import Answer, Polls
from corgi.core.delivery.watchlists import Watchlist
from corgi.wire.messages import Fetch, FetchReply

WAIT_S_MAX = 300.0
CONFIRM_S_MIN = 1.0  # timeout for confirming an end, even if the poll's own wait is shorter
CONFIRM_S_MAX = 10.0
BYTES_MAX = 2**31 - 1  # the largest that a client may send; a reply has at most POLL_BYTES_MAX


class Fetches(Service):
    """Starts long polls, which ``delivery`` then serves."""

    __slots__ = ("_barriers", "_host", "_polls", "_router", "watchlists")

    def __init__(self, host: ServiceHost, router: PartitionRouter, barriers: Barriers, polls: Polls) -> None:
        self._host = host
        self._router = router
        self._barriers = barriers
        self._polls = polls
        self.watchlists = polls.watchlists

    @handles(Fetch, permission=on_partitions(Operation.READ), messaging=True)
    def received(self, client: ClientSession, correlation: int, message: Fetch) -> None:
        """Start a poll. Raises CorgiError "invalid-argument", "permission-denied" or "overloaded"."""
        check_range("wait_ms", message.wait_ms, 0, TIMEOUT_MS_MAX)
        check_range("bytes_min", message.bytes_min, 0, BYTES_MAX)
        check_range("bytes_max", message.bytes_max, 1, BYTES_MAX)
        check_count("partitions", len(message.partitions), REQUEST_PARTITIONS_MAX)
        for topic, _, offset, wanted in message.partitions:
            check_readable(client, topic)
            check_range("offset", offset, 0, INT64_MAX)
            check_range("bytes wanted", wanted, 1, BYTES_MAX)
        parts = [self.part(*entry, committed=message.committed) for entry in message.partitions]

        def answer(answers: list[PartAnswer], buffers: list[Buffer]) -> None:
            if not buffers:  # released SDKs take an empty answer for a deleted message, but retry after this error
                answers = [
                    one._replace(error=one.error or TIMEOUT) if part.awaits_store else one
                    for part, one in zip(parts, answers, strict=True)
                ]
            results = tuple((part.error, part.end, part.start, part.lengths) for part in answers)
            onward, stable = tuple(part.onward for part in answers), tuple(part.stable for part in answers)
            client.reply(correlation, FetchReply(results, onward, stable), buffers)

        self.begin(client, parts, message.wait_ms, message.bytes_min, message.bytes_max, answer)

    @override
    def gauges(self) -> dict[str, float]:
        sizes = self.watchlists.sizes()
        return {"fetch_sessions": len(sizes), "fetch_session_partitions": sum(sizes)}

    def answer_now(self, client: ClientSession) -> None:
        """End the client's long polls."""
        self._polls.answer_now(client)

    def part(
        self, topic: TopicId, partition: int, offset: Offset, wanted: int, *, committed: bool, raw: bool = False
    ) -> Part:
        """Build one partition of a poll. A problem with the partition becomes the error in its reply."""
        try:
            group, log = self._router.to_read(topic, partition)
        except CorgiError as error:
            return Part(offset, wanted, None, GroupId(0), error.kind.number)
        return Part(offset, wanted, log, group, committed=committed, raw=raw)

    def begin(
        self,
        client: ClientSession,
        parts: list[Part],
        wait_ms: int,
        bytes_min: int,
        bytes_max: int,
        answer: Answer,
        watchlist: Watchlist[Any] | None = None,
    ) -> None:
        """Reply once ``bytes_min`` are available, a partition has an error, or the wait ends. Raises "overloaded"."""
        self._polls.admit(client)
        ahead = [part for part in parts if part.log is not None and part.offset > part.log.end]
        deadline = self._host.clock.now() + min(wait_ms / 1000, WAIT_S_MAX)
        bytes_max = min(bytes_max, POLL_BYTES_MAX)
        bytes_min = min(bytes_min, bytes_max)

        def confirmed(errors: dict[GroupId, int]) -> None:
            for part in ahead:
                if part.log is not None and part.offset > part.log.end:
                    is_serving = self._host.groups[part.group].is_serving
                    part.error = errors.get(part.group, OFFSET_OUT_OF_RANGE if is_serving else NOT_LEADER)
            now = self._host.clock.now()
            self._polls.start(client, parts, bytes_min, bytes_max, deadline, now, answer, watchlist)

        patience_s = min(max(wait_ms / 1000, CONFIRM_S_MIN), CONFIRM_S_MAX)
        self._barriers.confirm(client, dict.fromkeys(part.group for part in ahead), patience_s, confirmed)
