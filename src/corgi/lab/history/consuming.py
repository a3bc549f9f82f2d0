"""Checks of consumer groups: per-key order and the three delivery guarantees.

A group's checkpoint is recorded at the end of a run: an offset, the finished ranges above it, and the guarantee. A
checkpoint **passes** a message if it marks the message as finished.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import pairwise

from corgi.lab.history.model import (
    AT_MOST_ONCE,
    EXACTLY_ONCE,
    HANDLING_FAILED,
    NEVER,
    Checkpoint,
    Handling,
    History,
    Partition,
    Value,
    Violation,
)


def key_order(history: History) -> Iterator[Violation]:
    """A group handles the messages of a key one at a time, and first handles them in offset order.

    Each process handles them in order. Another process may repeat messages that were not committed.
    """
    by_key: dict[tuple[str, Partition, str], list[Handling]] = {}
    for handling in history.handlings:
        by_key.setdefault((handling.group, handling.partition, handling.key), []).append(handling)
    for (group, partition, key), handlings in sorted(by_key.items()):
        handlings.sort(key=lambda handling: (handling.started, handling.offset))
        for before, after in pairwise(handlings):
            began = f"{group} {partition} key {key!r}: {after.process} began {after.offset}"
            if before.ended == NEVER or before.ended > after.started:
                text = f"{began} while {before.process} was at {before.offset}"
                yield Violation("key-order", text, after.started)
            elif after.offset < before.offset and after.process == before.process:
                yield Violation("key-order", f"{began} after it had done {before.offset}", after.started)
        yield from first_in_order(handlings)


def first_in_order(handlings: Iterable[Handling]) -> Iterator[Violation]:
    """No message is first handled after a later one. ``handlings`` are those of one key, sorted by start time."""
    furthest = -1
    seen: set[int] = set()
    for one in handlings:
        if one.offset not in seen and one.offset < furthest:
            text = f"{one.group} {one.partition} key {one.key!r}: {one.offset} was first handled after {furthest}"
            yield Violation("key-order", text, one.started)
        seen.add(one.offset)
        furthest = max(furthest, one.offset)


def unhandled(history: History) -> Iterator[Violation]:
    """In an at-least-once group, no checkpoint passes a message whose handler never finished."""
    finished: dict[tuple[str, Partition], set[int]] = {}
    for handling in history.handlings:
        if handling.ended != NEVER and handling.outcome != HANDLING_FAILED:
            finished.setdefault((handling.group, handling.partition), set()).add(handling.offset)
    for checkpoint in history.checkpoints:
        if checkpoint.semantics in (AT_MOST_ONCE, EXACTLY_ONCE):
            continue
        done = finished.get((checkpoint.group, checkpoint.partition), set())
        for offset, value in _passed(history, checkpoint):
            if offset not in done:
                text = f"{checkpoint} passes {value!r} at {offset}, whose handler never finished"
                yield Violation("unhandled", text, 0.0)


def handled_twice(history: History) -> Iterator[Violation]:
    """In an at-most-once group, no message is handled twice."""
    checkpoints = history.checkpoints
    groups = {(one.group, one.partition) for one in checkpoints if one.semantics == AT_MOST_ONCE}
    begun: dict[tuple[str, Partition, int], Handling] = {}
    for handling in sorted(history.handlings, key=lambda handling: handling.started):
        if (handling.group, handling.partition) not in groups:
            continue
        first = begun.setdefault((handling.group, handling.partition, handling.offset), handling)
        if first is not handling:
            where = f"{handling.group} {handling.partition}@{handling.offset}"
            text = f"{where}: begun by {first.process}, then by {handling.process}"
            yield Violation("handled-twice", text, handling.started)


def exactly_once(history: History) -> Iterator[Violation]:
    """In an exactly-once group, a message's results are stored once if the checkpoint passes it, and otherwise never.

    The results of a handler must depend only on the message.
    """
    made: dict[tuple[str, Partition], dict[int, tuple[Value, ...]]] = {}
    for result in history.results:
        first = made.setdefault((result.group, result.partition), {}).setdefault(result.offset, result.values)
        if first != result.values:
            text = f"{result.group} {result.partition}@{result.offset}: results {first!r} and {result.values!r}"
            yield Violation("exactly-once", text, result.time)
    stored: Counter[Value] = Counter()
    for partition in history.final:
        stored.update(value for _, value in history.drained(partition))
    for checkpoint in history.checkpoints:
        if checkpoint.semantics == EXACTLY_ONCE:
            yield from _once(history, checkpoint, made.get((checkpoint.group, checkpoint.partition), {}), stored)


def _once(
    history: History, checkpoint: Checkpoint, made: dict[int, tuple[Value, ...]], stored: Counter[Value]
) -> Iterator[Violation]:
    for offset, value in _passed(history, checkpoint):
        if offset not in made:
            text = f"{checkpoint} passes {value!r} at {offset}, which has no recorded result"
            yield Violation("exactly-once", text, 0.0)
    for offset, values in made.items():
        wanted = 1 if checkpoint.passes(offset) else 0
        for value in values if offset >= checkpoint.start else ():
            if stored[value] != wanted:
                text = f"{value!r}, a result of {offset}, is stored {stored[value]} times, not {wanted}: {checkpoint}"
                yield Violation("exactly-once", text, 0.0)


def _passed(history: History, checkpoint: Checkpoint) -> Iterator[tuple[int, Value]]:
    """Yield the stored messages that the checkpoint passes, from the group's start offset."""
    for offset, value in history.drained(checkpoint.partition):
        if offset >= checkpoint.start and checkpoint.passes(offset):
            yield offset, value
