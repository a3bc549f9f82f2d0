"""Queue history checks: each rejects a bad history with a named violation, and accepts a good one."""

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from corgi.lab.history.model import (
    AT_LEAST_ONCE,
    AT_MOST_ONCE,
    EXACTLY_ONCE,
    HANDLING_DONE,
    HANDLING_FAILED,
    OK,
    UNKNOWN,
    Send,
)
from corgi.lab.sim.checks.queue_traces import check_traces
from corgi.lab.sim.checks.queues import (
    DIED,
    HANDLER_ERROR,
    Handled,
    MessageId,
    Purge,
    QueueHistory,
    Reset,
    Term,
    Traced,
    check_queues,
    stored_in,
)
from corgi.lab.sim.checks.true_time import Periods, Span

TERM = Term(1, 1)


def handled(offset: int, at: float, outcome: str = HANDLING_DONE, worker: str = "one", **more: Any) -> Handled:
    attempt, term = more.pop("attempt", 1), more.pop("term", TERM)
    return Handled(MessageId("app", 0, offset), "anna", worker, attempt, term, at, at + 0.5, outcome, **more)


def good() -> QueueHistory:
    """Return a valid history of two messages, of which the second failed once."""
    history = QueueHistory(attempts=3, semantics={"app": EXACTLY_ONCE})
    history.sends = [
        Send("p", stored_in(0), 0, (value,), 0.5, False, 0.6, OK, offset) for offset, value in enumerate((b"a", b"b"))
    ]
    history.stored = {0: [(0, b"a"), (1, b"b")]}
    history.handled = [handled(0, 1.0), handled(1, 2.0, HANDLING_FAILED), handled(1, 3.0, attempt=2)]
    history.settled = {MessageId("app", 0, 0): 1.6}
    history.dead, history.made = {"app": Counter()}, {"app": Counter([b"a", b"b"])}
    history.done = {("app", 0): {1: "both", 2: "both"}}
    history.traces = {(0, 1): [Traced("published", ""), Traced("failed", "app", HANDLER_ERROR), Traced("done", "app")]}
    return history


def forget_a_message(history: QueueHistory) -> None:
    history.stored, history.traces = {0: [(0, b"a")]}, {}


def settle_what_nobody_handled(history: QueueHistory) -> None:
    del history.handled[0]


def begin_in_the_wrong_order(history: QueueHistory) -> None:
    history.handled[0] = handled(0, 4.0)


def handle_again(history: QueueHistory) -> None:
    history.handled.append(handled(1, 5.0, attempt=2, worker="two"))


def give_out_again_what_was_told_to_be_done(history: QueueHistory) -> None:
    history.interrupted = {"one": [1.5]}
    history.handled.append(handled(0, 5.0, worker="two", taken=5.0))


def handle_twice_where_that_is_never_right(history: QueueHistory) -> None:
    history.semantics = {"app": AT_MOST_ONCE}


def count_no_failure(history: QueueHistory) -> None:
    history.handled[2] = handled(1, 3.0)


def count_no_death(history: QueueHistory) -> None:
    history.traces = {}
    history.handled[1:] = [handled(1, at, DIED) for at in (2.0, 3.0, 4.0, 5.0)] + [handled(1, 6.0)]


def try_too_often(history: QueueHistory) -> None:
    history.handled[2] = handled(1, 3.0, attempt=4)


def store_a_result_twice(history: QueueHistory) -> None:
    history.made["app"][b"a"] = 2


def store_a_result_beside_a_dead_letter(history: QueueHistory) -> None:
    history.dead["app"][b"a"] = 1


def let_replicas_differ(history: QueueHistory) -> None:
    history.done["app", 0] = {1: "both", 2: "one"}


def delete_a_message(history: QueueHistory) -> None:
    history.left = {0: [(1, b"b")]}


def store_half_a_block(history: QueueHistory) -> None:
    history.sends[1] = Send("p", stored_in(0), 0, (b"b", b"c"), 0.5, False, status=UNKNOWN)


def shuffle_delayed_messages(history: QueueHistory) -> None:
    history.bursts = [[b"b", b"a"]]


def ignore_a_backward_reset(history: QueueHistory) -> None:
    history.resets = [Reset("app", {0: 0}, 5.0, 5.1)]


def ignore_a_forward_reset(history: QueueHistory) -> None:
    history.resets = [Reset("app", {0: 2}, 2.6, 2.7)]
    history.handled[2] = handled(1, 3.0, attempt=2, taken=3.0)


def expire_without_the_dead_letter(history: QueueHistory) -> None:
    history.expired, history.keeps_expired = {MessageId("app", 0, 0)}, True
    history.semantics, history.made = {"app": AT_LEAST_ONCE}, {}
    del history.handled[0]


def lose_one_message_while_another_expires(history: QueueHistory) -> None:
    history.expired = {MessageId("app", 0, 1)}
    del history.handled[0]


def lose_a_message_after_a_purge(history: QueueHistory) -> None:
    history.keys, history.purges = {b"a": b"anna"}, [Purge("app", b"anna", end=0)]
    del history.handled[0]


def count_no_failure_after_the_table_was_full(history: QueueHistory) -> None:
    history.full_tables["app", 0] = full = Periods()
    full.spans.append(Span(0.5, 1.5))
    count_no_failure(history)


def trace_a_failure_of_another_message(history: QueueHistory) -> None:
    history.traces[0, 0] = history.traces[0, 1]


def trace_a_dead_letter_that_does_not_exist(history: QueueHistory) -> None:
    history.traces[0, 0] = [Traced("dead", "app")]


def trace_an_expired_message_as_done(history: QueueHistory) -> None:
    history.expired = {MessageId("app", 0, 0)}
    del history.handled[0]
    history.traces[0, 0] = [Traced("done", "app")]


def trace_no_outcome(history: QueueHistory) -> None:
    history.traces[0, 1].pop()


BAD: dict[Callable[[QueueHistory], None], str] = {
    forget_a_message: "lost-write",
    lose_one_message_while_another_expires: "queue-lost",
    lose_a_message_after_a_purge: "queue-lost",
    count_no_failure_after_the_table_was_full: "queue-attempts",
    settle_what_nobody_handled: "queue-lost",
    begin_in_the_wrong_order: "key-order",
    handle_again: "queue-again",
    give_out_again_what_was_told_to_be_done: "queue-again",
    handle_twice_where_that_is_never_right: "queue-again",
    count_no_failure: "queue-attempts",
    count_no_death: "queue-attempts",
    try_too_often: "queue-attempts",
    store_a_result_twice: "queue-results",
    store_a_result_beside_a_dead_letter: "queue-results",
    let_replicas_differ: "settled-sets-differ",
    delete_a_message: "lost-write",
    store_half_a_block: "torn-transaction",
    shuffle_delayed_messages: "delayed-order",
    ignore_a_backward_reset: "queue-reset",
    ignore_a_forward_reset: "queue-reset",
    expire_without_the_dead_letter: "queue-lost",
    trace_a_failure_of_another_message: "trace-wrong",
    trace_a_dead_letter_that_does_not_exist: "trace-wrong",
    trace_an_expired_message_as_done: "trace-wrong",
    trace_no_outcome: "trace-incomplete",
}


def names(history: QueueHistory) -> set[str]:
    return {violation.name for violation in (*check_queues(history), *check_traces(history))}


def test_a_reset_allows_redelivery() -> None:
    history = good()
    history.resets = [Reset("app", {0: 0}, 5.0, 5.1)]
    history.handled += [handled(0, 6.0, taken=6.0), handled(1, 7.0, taken=7.0)]
    history.made["app"].update([b"a", b"b"])
    assert names(history) == set()


def test_expired_message_is_excused_and_the_other_judged() -> None:
    history = good()
    history.expired = {MessageId("app", 0, 0)}
    del history.handled[0]
    assert names(history) == set()
    assert (history.tally.judged["queue-lost"], history.tally.excused["queue-lost"]) == (1, {"expired": 1})


def test_a_good_history_passes() -> None:
    assert names(good()) == set()


@pytest.mark.parametrize("spoil", BAD, ids=lambda spoil: spoil.__name__)
def test_a_bad_history_is_rejected_by_name(spoil: Callable[[QueueHistory], None]) -> None:
    history = good()
    spoil(history)
    assert names(history) == {BAD[spoil]}
