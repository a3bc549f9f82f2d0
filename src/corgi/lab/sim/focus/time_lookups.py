"""The focus on lookups by time, in a compacted and trimmed partition with transactions and unordered timestamps.

The workload of the focus ``compaction``, with unordered and future timestamps, and lookups by time and of the highest
timestamp on any node.

Each answer agrees with a scan of the model (``time-lookup``).
"""

from collections.abc import Callable
from functools import partial
from typing import override

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId
from corgi.broker.node.node import Node
from corgi.broker.topics.time_lookups import NEWEST, Found
from corgi.lab.sim.clients.client import Client
from corgi.lab.sim.clients.sessions import SimSession
from corgi.lab.sim.clock_faults import YEAR_MS
from corgi.lab.sim.focus.compaction import Compaction
from corgi.wire.messages import ListOffsets, ListOffsetsReply, WireMessage

INTERVAL_S = 0.25
TIMEOUT_S = 1.0
TIMES = 4  # per request


class TimeLookups(Compaction):
    """Compares each answer with a scan of the model."""

    required = ("changelog_records", "time_lookups")
    checks = ("time-lookup",)
    trim_share = 0.6

    @override
    def start(self) -> None:
        super().start()
        _Asker(self).start()

    @override
    def timestamp(self) -> int:
        error_ms = YEAR_MS if self.chance.random() < 0.03 else self.chance.choice((0, 0, -700, 700))
        return super().timestamp() + error_ms

    @override
    def unfinished(self) -> list[str]:
        """Do not wait for compaction, which has its own focus."""
        return [f"{machine.name} is running" for machine in self.machines if machine.alive]


class _Asker(Client):
    """Asks any node for times near those of the records, and for the highest timestamp."""

    def __init__(self, scenario: TimeLookups) -> None:
        super().__init__(scenario.context, "time asker")
        self._scenario = scenario

    @override
    def start(self) -> None:
        super().start()
        self._tick()

    def _tick(self) -> None:
        if self.context.reading:
            self.world.after(INTERVAL_S * (0.5 + self.chance.random()), self._tick)
        records, topic, now = self._scenario.model.records, self._scenario.topic, self.world.now
        if not records or not topic or self.session is None:
            return
        if self.chance.random() < 0.3:
            self.session.consult(partial(self._find_newest, self.session), partial(self._check, None, now))
            return
        times = [self.chance.choice(records).timestamp + self.chance.choice((-1, 0, 1)) for _ in range(TIMES)]
        message = ListOffsets(tuple([(topic, 0, time_ms) for time_ms in times]), int(TIMEOUT_S * 1000))
        self.ask(message, b"", lambda reply, _: self._answered(times, now, reply))

    def _find_newest(self, session: SimSession, node: Node, answer: Callable[[Found], None]) -> None:
        """Call the services as the Kafka listener does for MAX_TIMESTAMP."""
        services = node.services

        def confirmed(errors: dict[GroupId, int]) -> None:
            try:
                group, log = services.router.to_read(self._scenario.topic, 0)
            except CorgiError:
                return
            if not errors:
                services.time_lookups.find(session, group, log, NEWEST, node.clock.now() + TIMEOUT_S, answer)

        services.barriers.confirm(session, [GroupId(0)], TIMEOUT_S, confirmed)

    def _answered(self, times: list[int], asked_s: float, reply: WireMessage | None) -> None:
        if isinstance(reply, ListOffsetsReply):
            for time_ms, found in zip(times, reply.partitions, strict=True):
                self._check(time_ms, asked_s, Found(*found))

    def _check(self, time_ms: int | None, asked_s: float, found: Found) -> None:
        if not found.error:
            self._scenario.cluster.count("time_lookups")
            self.context.history.other_operations += 1
            self._scenario.model.check_lookup(time_ms, asked_s, found.offset, found.time_ms)
