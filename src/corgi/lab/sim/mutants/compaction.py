"""Mutants of compaction with transactions, of lookups by time, and of timers in an idle cluster."""

from collections.abc import Callable
from typing import Any

from corgi.base.ids import Offset
from corgi.broker.topics import compaction as driver
from corgi.broker.topics import compaction_plan, retention, time_lookups
from corgi.core.state.atomic.partition_transactions import PartitionTransactions
from corgi.core.state.partitions import compaction
from corgi.lab.sim.mutants.mutant import Mutant
from corgi.lab.sim.run import Options

Patch = tuple[object, str, Callable[..., Any]]


def skip_the_first_batch() -> Patch:
    submit = driver.Compaction._submit

    def from_the_start(self: driver.Compaction, found: driver._Pass, done_to: Offset) -> None:
        found.changes = [change for change in found.changes if change[0] >= found.log.start]
        submit(self, found, done_to)

    return driver.Compaction, "_submit", from_the_start


def count_aborted_records() -> Patch:
    kind = compaction._kind

    def committed(*arguments: Any) -> compaction._Kind:
        found = kind(*arguments)
        return compaction._Kind.RECORDS if found is compaction._Kind.ABORTED else found

    return compaction, "_kind", committed


def keep_aborted_ranges() -> Patch:
    return PartitionTransactions, "forget", lambda _self, _marker: None


def pass_open_transactions() -> Patch:
    return compaction_plan, "readable_end", lambda log, **_: log.end


def skip_transactions() -> Patch:
    return driver, "outcomes", lambda _log, _level: None


def keep_tombstones() -> Patch:
    return compaction_plan, "horizon_due", lambda *_: Offset(0)


def search_one_batch() -> Patch:
    read_from = time_lookups._Search._read_from

    def only_first(self: time_lookups._Search, position: Offset, *rest: Any) -> time_lookups.Scan:
        self._end = min(self._end, Offset(position + 1))
        return read_from(self, position, *rest)

    return time_lookups._Search, "_read_from", only_first


def never_tick() -> Patch:
    return retention, "aged_by_slot", lambda _log, _now_ms: False


COMPACTION = Options(focus="compaction")
TABLE = ("deleted-key-back", "lost-key")

COMPACTION_MUTANTS: dict[str, Mutant] = {
    "trimmed-batch-skipped": Mutant(
        "a batch that begins below the log start is compacted",
        (skip_the_first_batch,),
        (*TABLE, "aborted-range", "not-compacted"),
        rate=0.1,
        options=COMPACTION,
    ),
    "aborted-supersedes": Mutant(
        "an aborted record supersedes nothing",
        (count_aborted_records,),
        (*TABLE, "aborted-range"),
        rate=0.5,
        options=COMPACTION,
    ),
    "range-outlives-marker": Mutant(
        "an aborted range is forgotten with its marker",
        (keep_aborted_ranges,),
        ("aborted-range",),
        rate=0.5,
        options=COMPACTION,
    ),
    "compact-past-stable": Mutant(
        "compaction stays below the last stable offset",
        (pass_open_transactions,),
        (*TABLE, "not-compacted"),
        rate=0.25,
        options=COMPACTION,
    ),
    "transactions-not-compacted": Mutant(
        "transactional records are compacted",
        (skip_transactions, keep_tombstones),
        ("not-compacted",),
        rate=0.5,
        options=COMPACTION,
    ),
    "lookup-in-one-batch": Mutant(
        "a lookup by time reads on if the index's batch has no such record",
        (search_one_batch,),
        ("time-lookup",),
        rate=0.5,
        options=Options(focus="time-lookups"),
    ),
    "idle-never-ticks": Mutant(
        "an idle Paxos group dates its newest slots",
        (never_tick,),
        ("idle-timer",),
        rate=0.1,
        options=Options(focus="idle"),
    ),
}
