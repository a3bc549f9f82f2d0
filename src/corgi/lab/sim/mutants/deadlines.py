"""Mutants that move a deadline, which only the checks by true time can detect."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.limits import CLOCK_SKEW_MS_MAX
from corgi.base.topics.setting_values import UNLIMITED
from corgi.broker.delays import requests, scheduler
from corgi.broker.delays.requests import DelayRequests
from corgi.broker.queues.settlement import limits
from corgi.broker.queues.settlement.leasing import Leasing, Terms
from corgi.broker.queues.settlement.queue_lengths import oldest_surplus
from corgi.broker.service.router import PartitionRouter
from corgi.broker.topics import retention
from corgi.core.state.delays.dedup import DedupEntry, DedupIds
from corgi.core.state.delays.timers import encode_timer
from corgi.core.state.partitions.index import PartitionLog
from corgi.lab.sim.clients.queue_features import LIMITS, RETENTION
from corgi.lab.sim.mutants.mutant import PLAIN, Mutant
from corgi.lab.sim.run import Options

Patch = tuple[object, str, Callable[..., Any]]
LATE_MS = 7_000


def note_a_later_time() -> Patch:
    return requests, "encode_timer", lambda id_, due_ms, *rest: encode_timer(id_, due_ms + LATE_MS, *rest)


def add_delays_to_the_own_clock() -> Patch:
    publish_later = DelayRequests.publish_later

    def trusting(self: DelayRequests, client: Any, correlation: int, message: Any, payload: memoryview) -> None:
        if message.due_ms < 0:
            message = msgspec.structs.replace(message, due_ms=self._host.clock.wall_ms() + message.delay_ms)
        publish_later(self, client, correlation, message, payload)

    return DelayRequests, "publish_later", trusting


def pause_after_each_firing() -> Patch:
    times = scheduler._times

    def sleepy(*arguments: Any) -> tuple[int, int]:
        time_ms, next_ms = times(*arguments)
        return time_ms, next_ms + LATE_MS

    return scheduler, "_times", sleepy


def scale_windows(factor: float) -> Patch:
    add = DedupIds.add

    def scaled(self: DedupIds, entry: DedupEntry, *rest: Any) -> None:
        add(self, msgspec.structs.replace(entry, window_ms=int(entry.window_ms * factor)), *rest)

    return DedupIds, "add", scaled


def move_leases_of_polls(by_ms: int) -> Patch:
    grant = Leasing.grant

    def moved(self: Leasing, work: Any, offsets: Any, terms: Terms, taker: Any = None) -> Any:
        return grant(self, work, offsets, terms._replace(duration_ms=terms.duration_ms + by_ms * bool(taker)), taker)

    return Leasing, "grant", moved


def refuse_writes_while_a_clock_is_wrong() -> Patch:
    to_write = PartitionRouter.to_write

    def cautious(self: PartitionRouter, *arguments: Any) -> Any:
        if abs(self._host.clock.wall_ms() - self._host.wall_ms()) > CLOCK_SKEW_MS_MAX:
            raise CorgiError("overloaded", "the clock is wrong")
        return to_write(self, *arguments)

    return PartitionRouter, "to_write", cautious


def retain_for_a_tenth() -> Patch:
    def brief(log: PartitionLog) -> tuple[int, int]:
        age_ms, size = log.settings.retention
        return age_ms if age_ms == UNLIMITED else age_ms // 10, size

    return retention, "retention_of", brief


def expire_one_message_too_many() -> Patch:
    def greedy(work: Any, name: int, within: Any, length_max: int, limit: int) -> Any:
        return oldest_surplus(work, name, within, length_max - 1, limit)

    return limits, "oldest_surplus", greedy


_CALM = Options(focus="clocks", faults=("clock-jump",), shrink=False)
_QUEUES = replace(PLAIN, queues=True, background=False, short=True, years=False, nodes=1, faults=("slow-disk",))

DEADLINE_MUTANTS: dict[str, Mutant] = {
    "timer-late": Mutant("a delayed message is published when it is due", (note_a_later_time,), ("late",), 0.6, _CALM),
    "delay-by-own-clock": Mutant(
        "a delay is added to the cluster's date", (add_delays_to_the_own_clock,), ("early", "late"), 0.3, _CALM
    ),
    "schedule-pauses": Mutant(
        "a schedule fires for each of its times", (pause_after_each_firing,), ("schedule-missed",), 0.6, _CALM
    ),
    "dedup-window-short": Mutant(
        "an ID is refused throughout its window", (partial(scale_windows, 0.7),), ("dedup-twice",), 0.6, _CALM
    ),
    "dedup-window-long": Mutant(
        "an ID is accepted after its window", (partial(scale_windows, 10),), ("dedup-late",), 0.6, _CALM
    ),
    "poll-lease-short": Mutant(
        "a polled message is hidden for its lease", (partial(move_leases_of_polls, -400),), ("poll-early",), 0.6, _CALM
    ),
    "poll-lease-long": Mutant(
        "a polled message returns after its lease",
        (partial(move_leases_of_polls, LATE_MS),),
        ("poll-late",),
        0.6,
        _CALM,
    ),
    "publish-needs-right-clock": Mutant(
        "publishing does not depend on clocks",
        (refuse_writes_while_a_clock_is_wrong,),
        ("waits-for-clocks",),
        0.15,
        _CALM,
    ),
    "retention-early": Mutant(
        "retention by age deletes only old messages",
        (retain_for_a_tenth,),
        ("log-start",),
        0.3,
        replace(_QUEUES, queue_features=(RETENTION,)),
    ),
    "limit-expires-too-many": Mutant(
        "a queue keeps as many messages as its limit allows",
        (expire_one_message_too_many,),
        ("queue-lost", "queue-results", "trace-wrong"),
        0.2,
        replace(_QUEUES, queue_features=(LIMITS,)),
    ),
}
