"""Mutants of transactions in topics with queues."""

from typing import Any

from corgi.broker.queues.dispatch.scanner import Scanner
from corgi.core.state.atomic.queue_transactions import QueueTransactions
from corgi.core.state.mirroring import mirrored
from corgi.core.state.queues.settled import Settled
from corgi.lab.sim.mutants.mutant import Mutant
from corgi.lab.sim.run import Options

Patch = tuple[object, str, Any]
FOCUS = Options(focus="queue-transactions")


def dispatch_past_open_transactions() -> Patch:
    return Scanner, "readable_end", property(lambda self: self._source.log.end)


def keep_aborted_jobs() -> Patch:
    decided = QueueTransactions.decided
    return QueueTransactions, "decided", lambda *arguments, commit: decided(*arguments, commit=True)


def start_without_void_offsets() -> Patch:
    return QueueTransactions, "initial_set", lambda _, log: Settled(log.start)


def count_skipped_offsets() -> Patch:
    return mirrored, "_make_skipped_void", lambda *_: None


def commit_without_acknowledging() -> Patch:
    end = QueueTransactions.end
    return QueueTransactions, "end", lambda *arguments, commit: end(*arguments, commit=False)


QUEUE_TRANSACTION_MUTANTS = {
    "open-jobs-dispatched": Mutant(
        "dispatch stops at the first job of an open transaction",
        (dispatch_past_open_transactions,),
        ("uncommitted-job",),
        options=FOCUS,
    ),
    "aborted-jobs-kept": Mutant(
        "the jobs of an aborted transaction are settled", (keep_aborted_jobs,), ("uncommitted-job",), options=FOCUS
    ),
    "new-group-counts-markers": Mutant(
        "a new consumer group starts with the void offsets",
        (start_without_void_offsets,),
        ("miscounted-jobs",),
        options=FOCUS,
    ),
    "standby-counts-markers": Mutant(
        "the offsets that a standby skips are void", (count_skipped_offsets,), ("miscounted-jobs",), options=FOCUS
    ),
    "results-without-acknowledgement": Mutant(
        "a transaction settles the job whose results it commits",
        (commit_without_acknowledging,),
        ("receipt-count",),
        0.1,
        FOCUS,
    ),
}
