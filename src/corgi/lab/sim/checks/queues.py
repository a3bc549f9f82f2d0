"""Checks of the queue topic's history at the end of a run, one for each guarantee.

``tests/sim/test_queue_checks.py`` has a bad history for each check. ``queue_leases`` checks during the run that no two
workers hold messages of one queue, and ``queue_traces`` checks traces.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf
from typing import NamedTuple

from corgi.lab.history.consuming import first_in_order
from corgi.lab.history.model import (
    AT_MOST_ONCE,
    EXACTLY_ONCE,
    HANDLING_DONE,
    HANDLING_FAILED,
    NEVER,
    Handling,
    History,
    Partition,
    Send,
    Violation,
)
from corgi.lab.history.tally import Tally
from corgi.lab.history.verdicts import check_and_count
from corgi.lab.sim.checks.true_time import Periods
from corgi.wire.queue_messages import ALONE_FROM_CRASHES

LEFT = "left"  # the worker returned the message or lost its lease
DEATHS = ALONE_FROM_CRASHES + 2  # in a row, of which at least one uses an attempt
DIED = "died"  # the worker died while handling it
HANDLER_ERROR = "simulated failure"  # the text of the exception that handlers raise
FULL_TABLE = "full retry table"  # an exemption
IN_TRANSIT_S = 0.02  # a delivery may arrive this long after the reply that should have ruled it out


class MessageId(NamedTuple):
    """A message as one consumer group sees it."""

    group: str
    partition: int
    offset: int


class Term(NamedTuple):
    """One node's period as the leader of a partition."""

    node: int
    ballot: int


class Handled(NamedTuple):
    """One attempt by one worker. Times are in seconds."""

    place: MessageId
    key: str
    worker: str
    attempt: int
    term: Term  # of the leader to which the worker was attached when the attempt began
    started: float
    ended: float
    outcome: str
    taken: float = NEVER  # when the worker received the message; NEVER if it was stalled then
    value: bytes = b""
    rebuilds: int = 0  # how often the leader had discarded dispatchers when the attempt began


class Traced(NamedTuple):
    """One event of a trace."""

    kind: str
    group: str
    text: str = ""


@dataclass(slots=True)
class Reset:
    """A reset of a consumer group. It took effect, if at all, between ``began`` and ``ended`` (s)."""

    group: str
    targets: Mapping[int, int]  # offset by partition
    began: float
    ended: float = inf  # finite only if the reset is certain


@dataclass(slots=True)
class Purge:
    """A purge of one queue. It may have dropped the messages below ``end``."""

    group: str
    key: bytes
    end: float = inf  # finite only if the purge cannot take effect any more


@dataclass(slots=True)
class QueueHistory:
    """What the clients of the queue topic did and saw, and what the topic stored."""

    attempts: int = 1  # allowed for each message
    semantics: dict[str, str] = field(default_factory=dict)  # by consumer group
    expired: set[MessageId] = field(default_factory=set)  # retention or a queue limit applied when they were settled
    keeps_expired: bool = False  # such messages go to the dead letters,
    no_space: set[tuple[int, int]] = field(default_factory=set)  # except these, which were deleted on a full disk
    colocated: bool = True  # the dead letters share the topic's Paxos groups, so they are stored exactly once
    full_tables: dict[tuple[str, int], Periods] = field(default_factory=dict)  # by consumer group and partition
    undeclared: set[str] = field(default_factory=set)  # consumer groups for which cleanup="settled" does not wait
    sends: list[Send] = field(default_factory=list)
    bursts: list[list[bytes]] = field(default_factory=list)  # delayed messages of one key and due time, in order
    handled: list[Handled] = field(default_factory=list)
    settled: dict[MessageId, float] = field(default_factory=dict)  # when an acknowledgement was first confirmed
    settled_in: dict[int, dict[MessageId, float]] = field(default_factory=dict)  # the same for each topic id
    interrupted: dict[str, list[float]] = field(default_factory=dict)  # when a worker died, stalled or lost its session
    resets: list[Reset] = field(default_factory=list)
    purges: list[Purge] = field(default_factory=list)
    stored: dict[int, Sequence[tuple[int, bytes]]] = field(default_factory=dict)  # (offset, value) ever stored
    keys: dict[bytes, bytes] = field(default_factory=dict)  # by value
    left: dict[int, list[tuple[int, bytes]]] = field(default_factory=dict)  # (offset, value) read back at the end
    deleted: dict[int, set[int]] = field(default_factory=dict)  # offsets that retention or cleanup removed
    joined_at: dict[tuple[str, int], int] = field(default_factory=dict)  # the log start when a group first appeared
    dead: dict[str, Counter[bytes]] = field(default_factory=dict)  # dead letters of each group
    made: dict[str, Counter[bytes]] = field(default_factory=dict)  # results of each exactly-once group
    done: dict[tuple[str, int], Mapping[int, object]] = field(default_factory=dict)  # settled sets, by node
    traces: dict[tuple[int, int], list[Traced]] = field(default_factory=dict)  # by partition and offset
    tally: Tally = field(default_factory=Tally)

    def by_message(self) -> Iterator[tuple[MessageId, list[Handled]]]:
        """Yield the attempts of each message, in order."""
        found: dict[MessageId, list[Handled]] = {}
        for one in sorted(self.handled, key=lambda one: one.started):
            found.setdefault(one.place, []).append(one)
        yield from sorted(found.items())

    def was_interrupted(self, worker: str, first: float, last: float) -> bool:
        return any(first <= time <= last for time in self.interrupted.get(worker, ()))

    def was_reset(self, group: str, first: float, last: float) -> bool:
        """Return whether a reset of the group may have taken effect between the two times."""
        return any(one.group == group and one.began <= last and first <= one.ended for one in self.resets)

    def was_deleted(self, place: MessageId) -> bool:
        return place.offset in self.deleted.get(place.partition, ())

    def was_purged(self, place: MessageId, value: bytes) -> bool:
        queue = place.group, self.keys.get(value)
        return any((one.group, one.key) == queue and place.offset < one.end for one in self.purges)

    def table_was_full(self, before: Handled, after: Handled) -> bool:
        """Return whether the retry table may have had no room for an attempt between these two."""
        full = self.full_tables.get(before.place[:2])
        return full is not None and full.overlaps(before.started, after.started)

    def rewound(self, place: MessageId, before: float = inf) -> bool:
        """Return whether a reset that began before this time may have made the message pending again."""
        resets = [one for one in self.resets if one.group == place.group and one.began <= before]
        return any(place.offset >= one.targets[place.partition] for one in resets)

    def skipped(self, place: MessageId) -> bool:
        """Return whether a reset may have skipped the message, or it was deleted without waiting for the group."""
        if place.group in self.undeclared and self.was_deleted(place):
            return True
        targets = [one.targets[place.partition] for one in self.resets if one.group == place.group]
        return place.offset < max([self.joined_at.get(place[:2], 0), *targets])

    def why_dropped(self, place: MessageId, value: bytes) -> str:
        """Return the exemption, if any, by which a group may have neither handled a message nor its dead letter."""
        if place in self.expired and not self.keeps_expired:
            return "expired"
        if place in self.expired and place[1:] in self.no_space:
            return "full disk"
        if self.skipped(place):
            return "skipped"
        return "purged" if self.was_purged(place, value) else ""


def published(history: QueueHistory) -> Iterator[Violation]:
    """Acknowledged messages are stored once, and cancelled ones are not stored."""
    general = History(sends=history.sends, tally=history.tally)
    general.final = {stored_in(partition): {"": records} for partition, records in history.stored.items()}
    yield from check_and_count(general, ("lost-write", "duplicate", "aborted-read"))


def read_back(history: QueueHistory) -> Iterator[Violation]:
    """The topic still holds every message that it was not allowed to delete, and nothing else."""
    for partition, left in history.left.items():
        stored = set(history.stored[partition])
        kept = {record for record in stored if record[0] not in history.deleted.get(partition, ())}
        if missing := sorted(kept.difference(left)):
            yield Violation("lost-write", f"partition {partition} no longer has {missing[:5]}", 0.0)
        if strange := sorted(set(left) - stored):
            yield Violation("inconsistent-offsets", f"partition {partition} never stored {strange[:5]}", 0.0)


def atomic_blocks(history: QueueHistory) -> Iterator[Violation]:
    """The messages of an atomic block are all stored, or none is."""
    stored = {value for records in history.stored.values() for _, value in records}
    for send in history.sends:
        if len({value in stored for value in send.values}) > 1:
            yield Violation("torn-transaction", f"only some of {send.values} are stored", send.invoked)


def delayed_order(history: QueueHistory) -> Iterator[Violation]:
    """Delayed messages with the same key and due time are stored in the order in which they were published."""
    offsets = {value: offset for records in history.stored.values() for offset, value in records}
    for burst in history.bursts:
        found = [offsets[value] for value in burst if value in offsets]
        if len(found) > 1 and history.tally.fails("delayed-order", found != sorted(found)):
            yield Violation("delayed-order", f"the delayed messages {burst} were stored at the offsets {found}", 0.0)


def queue_lost(history: QueueHistory) -> Iterator[Violation]:
    """Each message was handled successfully or is in the dead letters, unless the topic or its operator dropped it."""
    stored = {(partition, *record) for partition, records in history.stored.items() for record in records}
    finished = {one.place for one in history.handled if one.outcome == HANDLING_DONE}
    for group, semantics in history.semantics.items():
        if semantics == AT_MOST_ONCE:
            continue
        for partition, offset, value in sorted(stored):
            place = MessageId(group, partition, offset)
            lost = place not in finished and not history.dead[group][value]
            if history.tally.fails("queue-lost", lost, history.why_dropped(place, value)):
                text = f"{group} is done with {value!r} at {partition}@{offset}, which no worker handled successfully"
                yield Violation("queue-lost", text, 0.0)


def queue_order(history: QueueHistory) -> Iterator[Violation]:
    """The messages of a queue are first handled in offset order, before a reset and again after it.

    At-most-once groups are exempt: a message is settled before its handler runs, so another worker may have the next.
    """
    queues: dict[tuple[str, int, str, bool], list[Handling]] = {}
    for one in sorted(history.handled, key=lambda one: one.started):
        group = one.place.group
        during_reset = history.was_reset(group, one.taken - IN_TRANSIT_S, one.started)
        if during_reset:
            history.tally.excuse("key-order", "reset")
        elif history.semantics.get(group) != AT_MOST_ONCE:
            history.tally.judge("key-order")
            after_reset = history.was_reset(group, 0.0, one.started)
            queues.setdefault((group, one.place.partition, one.key, after_reset), []).append(_handling(one))
    for handlings in queues.values():
        yield from first_in_order(handlings)


def queue_again(history: QueueHistory) -> Iterator[Violation]:
    """Only a reset redelivers a message whose acknowledgement was confirmed.

    Before that confirmation, a message that was handled successfully is redelivered only if its worker was interrupted
    or the leader changed, and never to an at-most-once group.
    """
    for place, tries in history.by_message():
        confirmed = history.settled.get(place, inf)
        for one in tries:
            exemption = "reset" if history.rewound(place, one.taken) else ""
            if history.tally.fails("queue-again", one.taken > confirmed + IN_TRANSIT_S, exemption):
                text = f"{place} was acknowledged at {confirmed:.3f}, and delivered to {one.worker} at {one.taken:.3f}"
                yield Violation("queue-again", text, one.started)
        for before, after in pairwise(tries):
            never = history.semantics[place.group] == AT_MOST_ONCE
            exemption = "" if never else _disturbance(history, before, after)
            exemption = "reset" if history.rewound(place, after.started) else exemption
            if history.tally.fails("queue-again", never or before.outcome == HANDLING_DONE, exemption):
                text = f"{place} was handled by {before.worker} until {before.ended:.3f}, and again by {after.worker}"
                yield Violation("queue-again", text, after.started)


def queue_attempts(history: QueueHistory) -> Iterator[Violation]:
    """Failures and worker deaths count as attempts, and no message exceeds its limit.

    A failure is not counted if the worker was interrupted before it could report it. Of ``DEATHS`` deaths in
    a row at least one counts: the first may precede the report of the start, and the next two lead to isolation. A new
    leader does not know which workers have died, and neither does one that has rebuilt its dispatchers.
    """
    for place, tries in history.by_message():
        for before, after in pairwise(tries):
            exemption = _disturbance(history, before, after) or FULL_TABLE * history.table_was_full(before, after)
            uncounted = before.outcome == HANDLING_FAILED and after.attempt <= before.attempt
            if history.tally.fails("queue-attempts", uncounted, exemption):
                text = f"{place}: attempt {before.attempt} failed, and {after.worker} began attempt {after.attempt}"
                yield Violation("queue-attempts", text, after.started)
        for at, after in enumerate(tries[DEATHS:]):
            earlier = tries[at : at + DEATHS]
            uncounted = all(one.outcome == DIED for one in earlier) and after.attempt <= earlier[0].attempt
            if history.tally.fails("queue-attempts", uncounted, _deaths_forgotten(history, earlier, after)):
                text = f"{place}: {DEATHS} workers died, and {after.worker} began attempt {after.attempt} again"
                yield Violation("queue-attempts", text, after.started)
        if tries[-1].attempt > history.attempts:
            text = f"{place}: {tries[-1].worker} began attempt {tries[-1].attempt} of {history.attempts}"
            yield Violation("queue-attempts", text, tries[-1].started)


def queue_reset(history: QueueHistory) -> Iterator[Violation]:
    """After a confirmed reset, nothing below its target is delivered, and everything from the target on is, again."""
    values = {(partition, offset): value for partition, stored in history.stored.items() for offset, value in stored}
    for reset in [one for one in history.resets if one.ended < inf]:
        later = [one for one in history.handled if one.place.group == reset.group and one.started >= reset.began]
        for one in later:
            below = one.place.offset < reset.targets[one.place.partition]
            if history.tally.fails("queue-reset", below and one.taken > reset.ended + IN_TRANSIT_S):
                text = f"{one.place} was delivered at {one.taken:.3f}, after {reset}"
                yield Violation("queue-reset", text, one.started)
        if history.semantics[reset.group] == AT_MOST_ONCE:
            continue
        again = {one.place for one in later}
        for place, confirmed in history.settled.items():
            if place.group != reset.group or confirmed >= reset.began or not history.rewound(place):
                continue
            value = values[place[1:]]
            gone = history.was_deleted(place) or history.dead[place.group][value] or place in history.expired
            exemption = "dropped" if gone or history.was_purged(place, value) else ""
            if history.tally.fails("queue-reset", place not in again, exemption):
                yield Violation("queue-reset", f"{place} was not delivered again after {reset}", reset.ended)


def queue_results(history: QueueHistory) -> Iterator[Violation]:
    """A message has at most one dead letter. In an exactly-once group it has either one result or one dead letter."""
    for group, semantics in history.semantics.items():
        dead, made = history.dead[group], history.made.get(group, Counter())
        for partition, records in history.stored.items():
            for offset, value in records:
                place = MessageId(group, partition, offset)
                outcomes = made[value] + dead[value]
                if outcomes:
                    exemption = "reset" if history.rewound(place) else "" if history.colocated else "not colocated"
                else:
                    exemption = history.why_dropped(place, value)
                broken = outcomes > 1 or (semantics == EXACTLY_ONCE and not outcomes)
                if history.tally.fails("queue-results", broken, exemption):
                    text = f"{group} has {made[value]} results and {dead[value]} dead letters"
                    yield Violation("queue-results", f"{text} for {value!r} at {partition}@{offset}", 0.0)


def settled_sets_differ(history: QueueHistory) -> Iterator[Violation]:
    """Every replica has the same settled sets."""
    for (group, partition), replicas in history.done.items():
        first = next(iter(replicas.values()), None)
        for node, one in replicas.items():
            if history.tally.fails("settled-sets-differ", one != first):
                text = f"the settled set of {group} in partition {partition} is {one} on node {node}, elsewhere {first}"
                yield Violation("settled-sets-differ", text, 0.0)


Check = Callable[[QueueHistory], Iterator[Violation]]

OF_HANDLING: tuple[Check, ...] = (queue_order, queue_again, queue_attempts)
OF_THE_END: tuple[Check, ...] = (  # these need the audit
    published,
    read_back,
    atomic_blocks,
    delayed_order,
    settled_sets_differ,
    queue_lost,
    queue_reset,
    queue_results,
)


def check_queues(history: QueueHistory, *, over: bool = True) -> list[Violation]:
    """Return every violation, in a fixed order. ``over`` means that all messages are settled and were read back."""
    checks = (*OF_HANDLING, *OF_THE_END) if over else OF_HANDLING
    return [violation for check in checks for violation in check(history)]


def stored_in(partition: int) -> Partition:
    """Return the partition's name for the general history checks."""
    return Partition("queues", partition)


def _disturbance(history: QueueHistory, before: Handled, after: Handled) -> str:
    """Return the exemption, if any, by which the outcome of the earlier attempt may never have been recorded."""
    if before.term != after.term:
        return "new leader"
    if history.was_interrupted(before.worker, before.started, after.started):
        return "worker interrupted"
    return "reset" if history.was_reset(before.place.group, before.taken, after.started) else ""


def _deaths_forgotten(history: QueueHistory, earlier: Sequence[Handled], after: Handled) -> str:
    """Return the exemption, if any, by which these deaths in a row may count as no attempt."""
    before = earlier[0]
    if any(one.term != after.term for one in earlier):
        return "new leader"
    if before.rebuilds != after.rebuilds:
        return "dispatcher rebuilt"
    if history.was_reset(before.place.group, before.taken, after.started):
        return "reset"
    return FULL_TABLE if history.table_was_full(before, after) else ""


def _handling(one: Handled) -> Handling:
    where = stored_in(one.place.partition)
    return Handling(one.place.group, one.worker, where, one.key, one.place.offset, one.started, one.ended, one.outcome)
