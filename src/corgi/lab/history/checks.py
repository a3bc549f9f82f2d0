"""The checks over a history, each named after the guarantee that it verifies.

A check is a deterministic function from a history to violations. It knows only the clients' observations, not the
nodes. ``tests/history/test_history_checks.py`` has a bad history for each check.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence

from corgi.lab.history.consuming import exactly_once, handled_twice, key_order, unhandled
from corgi.lab.history.model import (
    BELOW_START,
    FAILED,
    NEVER,
    OK,
    OPEN,
    Bound,
    History,
    Partition,
    Replica,
    Send,
    Value,
    Violation,
)
from corgi.lab.history.pauses import fault_pauses, partition_pauses
from corgi.lab.history.registers import UNDECIDED, verify_registers
from corgi.lab.history.transactions import aborted_transaction_read, precommitted_read, torn_transaction

Check = Callable[[History], Iterator[Violation]]
CLOCK_JUMP = "clock-jump"  # a kind of fault
CLOCK_BACK_S = 1.0  # time for a clock to be correct again after that fault ends


def lost_write(history: History) -> Iterator[Violation]:
    """Every acknowledged or observed message is in the final drain.

    Messages below the log start are exempt, unless they are too young for retention. Compacted partitions are left to
    ``lost-key``.
    """
    stored = {p: there for p, there in _stored(history).items() if p not in history.compacted}
    for send in history.sends:
        there = stored.get(send.partition)
        start = history.starts.get(send.partition, 0)
        if send.status == OK and there is not None:
            for index, value in enumerate(send.values):
                at = send.offset + index if send.offset >= 0 else 0  # without a reported offset it may be anywhere
                if value in there:
                    continue
                if send.young or at >= start:
                    yield Violation("lost-write", f"{send}: {value!r} was acknowledged and is gone", send.ended)
                else:
                    history.tally.excuse("lost-write", BELOW_START)
    for read in history.reads:
        there = stored.get(read.partition)
        if there is not None:
            for offset, value in read.records:
                if value in there:
                    continue
                if offset >= history.starts.get(read.partition, 0):
                    text = f"{read.reader} saw {value!r} at {read.partition}@{offset}, and it is gone"
                    yield Violation("lost-write", text, read.time)
                else:
                    history.tally.excuse("lost-write", BELOW_START)


def lost_key(history: History) -> Iterator[Violation]:
    """In a compacted partition, every replica ends with the newest acknowledged or observed record of each key, or a
    newer one.

    A key whose last record is a tombstone may be absent, but an older record of it must not reappear.
    """
    for partition in sorted(history.compacted & set(history.final)):
        known = _CompactedKeys(history, partition)
        for node in _replicas(history.final[partition]):
            last = known.newest_of(history.final[partition][node])
            for key, (offset, value) in known.newest.items():
                found = last.get(key)
                if (found is not None and found[0] >= offset) or (found is None and value in known.tombstones):
                    continue
                if offset < history.starts.get(partition, 0):
                    history.tally.excuse("lost-key", BELOW_START)
                    continue
                if found is None and key in known.perhaps_deleted:
                    history.tally.excuse("lost-key", "tombstone in doubt")
                    continue
                there = "nothing" if found is None else f"{found[1]!r} at {found[0]}"
                text = f"{partition} of node {node}: the newest of {key!r} is {value!r} at {offset}, found {there}"
                yield Violation("lost-key", text, 0.0)


class _CompactedKeys:
    """The known records of a compacted partition, by key.

    ``newest`` is the newest (offset, value) of each key that any client saw. ``perhaps_deleted`` holds keys whose
    tombstone may have been stored and removed again unobserved.
    """

    def __init__(self, history: History, partition: Partition) -> None:
        self.keys: dict[Value, str] = {}
        self.tombstones: set[Value] = set()
        self.perhaps_deleted: set[str] = set()
        self.newest: dict[str, tuple[int, Value]] = {}
        for send in history.sends:
            if send.partition == partition and send.keys:
                self.keys.update(zip(send.values, send.keys, strict=True))
                self.tombstones |= send.tombstones
                if send.status != FAILED and send.offset < 0:
                    self.perhaps_deleted |= {self.keys[value] for value in send.tombstones}
        for at, offset, value, _, _ in _observations(history):
            if at == partition:
                self._note(self.newest, offset, value)

    def newest_of(self, records: Sequence[tuple[int, Value]]) -> dict[str, tuple[int, Value]]:
        """Return the newest (offset, value) of each key in ``records``."""
        found: dict[str, tuple[int, Value]] = {}
        for offset, value in records:
            self._note(found, offset, value)
        return found

    def _note(self, newest: dict[str, tuple[int, Value]], offset: int, value: Value) -> None:
        key = self.keys.get(value)
        if key is not None and (key not in newest or newest[key][0] < offset):
            newest[key] = (offset, value)


def duplicate(history: History) -> Iterator[Violation]:
    """No value is stored twice. Retries of idempotent producers are deduplicated, and other producers do not retry."""
    for partition, replicas in sorted(history.final.items()):
        for node in _replicas(replicas):
            records = replicas[node]
            for value, count in Counter(value for _, value in records).items():
                if count > 1:
                    at = [offset for offset, other in records if other == value]
                    yield Violation(
                        "duplicate", f"{value!r} is stored {count} times in {partition} of node {node}: {at}", 0.0
                    )


def inconsistent_offsets(history: History) -> Iterator[Violation]:
    """An offset has the same value for every client at all times, and acknowledgements report that offset."""
    seen: dict[Partition, dict[int, tuple[Value, str]]] = {}
    for partition, offset, value, who, time in _observations(history):
        known = seen.setdefault(partition, {}).setdefault(offset, (value, who))
        if known[0] != value:
            text = f"{partition}@{offset} is {known[0]!r} for {known[1]} and {value!r} for {who}"
            yield Violation("inconsistent-offsets", text, time)


def aborted_read(history: History) -> Iterator[Violation]:
    """No message is stored or read that was never sent to the partition, or whose publish definitely failed.

    ``exactly_once`` checks the results that consumers produce.
    """
    yield from aborted_transaction_read(history)
    sent = {value: send for send in history.sends for value in send.values}
    made: set[Value] = {value for result in history.results for value in result.values}
    made.update(value for transaction in history.transactions for _, value in transaction.messages)
    for partition, stored in _stored(history).items():
        for value, offset in stored.items():
            if value in made:
                continue
            yield from _unsent(sent.get(value), partition, offset, value, "the final drain")
    for read in history.reads:
        for offset, value in read.records:
            if value in made:
                continue
            yield from _unsent(sent.get(value), read.partition, offset, value, read.reader)


def _unsent(send: Send | None, partition: Partition, offset: int, value: Value, who: str) -> Iterator[Violation]:
    if send is None or send.partition != partition:
        yield Violation("aborted-read", f"{who} has {value!r} at {partition}@{offset}, where it was never sent", 0.0)
    elif send.status == FAILED:
        yield Violation("aborted-read", f"{send}: reported as failed, but {who} has it at {offset}", send.ended)


def early(history: History) -> Iterator[Violation]:
    """No delayed message is seen before it is due.

    Each CLOCK_JUMP fault between its publish and then allows for its ``skew_s``. One without that excuses the message.
    """
    later = {value: send for send in history.sends if send.not_before >= 0 for value in send.values}
    if not later:
        return
    wrong = [fault for fault in history.faults if fault.kind == CLOCK_JUMP]
    for partition, offset, value, who, time in _seen(history):
        send = later.get(value)
        if send is None or time >= send.not_before - history.limits.skew_s:
            continue
        active = [f for f in wrong if f.began <= time and (f.ended < 0 or f.ended + CLOCK_BACK_S >= send.invoked)]
        if any(fault.skew_s is None for fault in active):
            history.tally.excuse("early", "majority of clocks wrong")
        elif time < send.not_before - history.limits.skew_s - sum(fault.skew_s or 0.0 for fault in active):
            early_ms = (send.not_before - time) * 1000
            yield Violation("early", f"{who} had {value!r} of {partition}@{offset} {early_ms:.0f} ms too early", time)


def _seen(history: History) -> Iterator[tuple[Partition, int, Value, str, float]]:
    """Yield every delivery of a message to a reader or a group member."""
    for read in history.reads:
        for offset, value in read.records:
            yield read.partition, offset, value, read.reader, read.time
    stored = {p: {offset: value for value, offset in there.items()} for p, there in _stored(history).items()}
    for handling in history.handlings:
        value_there = stored.get(handling.partition, {}).get(handling.offset)
        if value_there is not None:
            yield handling.partition, handling.offset, value_there, handling.process, handling.started


def nonmonotonic_send(history: History) -> Iterator[Violation]:
    """The messages that an ordered producer sent to a partition are stored in that order."""
    stored = _stored(history)
    last: dict[tuple[str, Partition], tuple[int, int]] = {}
    for send in sorted((s for s in history.sends if s.ordered), key=lambda s: (s.producer, s.partition, s.sequence)):
        for index, value in enumerate(send.values):
            offset = stored.get(send.partition, {}).get(value)
            if offset is None:
                continue
            key = (send.producer, send.partition)
            sequence = send.sequence + index
            before = last.get(key)
            if before is not None and before[1] >= offset:
                text = f"{send.producer} {send.partition}: #{sequence} is at {offset}, #{before[0]} at {before[1]}"
                yield Violation("nonmonotonic-send", text, send.ended)
            last[key] = (sequence, offset)


def send_gap(history: History) -> Iterator[Violation]:
    """No message of an idempotent producer is stored after one that is missing.

    Failed publishes and messages below the log start may be missing. Compacted partitions cannot be checked.
    """
    stored = {p: there for p, there in _stored(history).items() if p not in history.compacted}
    missing: dict[tuple[str, Partition], int] = {}
    begun: set[tuple[str, Partition]] = set()
    sends = (send for send in history.sends if send.ordered and send.status != FAILED)
    for send in sorted(sends, key=lambda s: (s.producer, s.partition, s.sequence)):
        if send.partition not in stored:
            continue
        key = (send.producer, send.partition)
        for index, value in enumerate(send.values):
            if value not in stored[send.partition]:
                if key in begun or not history.starts.get(send.partition):
                    missing.setdefault(key, send.sequence + index)
                continue
            begun.add(key)
            if key in missing:
                text = f"{send.producer} {send.partition}: #{send.sequence + index} is stored, #{missing[key]} is not"
                yield Violation("send-gap", text, send.ended)


def poll_skip(history: History) -> Iterator[Violation]:
    """A reader receives every offset from its position on. Where offsets have holes, it receives all that were
    drained."""
    holes = history.compacted | history.sparse if history.dense else set(history.partitions())
    stored_offsets = {p: sorted(stored.values()) for p, stored in _stored(history).items() if p in holes}
    for read in history.reads:
        expected = read.position
        for offset, _ in read.records:
            between = read.partition not in holes or _any_between(
                stored_offsets.get(read.partition, []), expected, offset
            )
            if offset > expected and between:
                text = f"{read.reader} at {read.partition}@{expected} was given {offset}"
                yield Violation("poll-skip", text, read.time)
            expected = offset + 1


def nonmonotonic_poll(history: History) -> Iterator[Violation]:
    """A reader's offsets increase, within a response and from one response to the next."""
    for read in history.reads:
        expected = read.position
        for offset, _ in read.records:
            if offset < expected:
                text = f"{read.reader} at {read.partition}@{expected} was given {offset} again"
                yield Violation("nonmonotonic-poll", text, read.time)
            expected = offset + 1


def stale_end(history: History) -> Iterator[Violation]:
    """A confirmed end offset is above every offset that was acknowledged or confirmed before the request."""
    facts: dict[Partition, list[tuple[float, int, Send | Bound]]] = {}
    for send in history.sends:
        if send.status == OK and send.offset >= 0:
            facts.setdefault(send.partition, []).append((send.ended, send.offset + len(send.values), send))
    for bound in history.bounds:
        facts.setdefault(bound.partition, []).append((bound.ended, bound.end, bound))
    furthest = {partition: _furthest(known) for partition, known in facts.items()}
    for bound in history.bounds:
        times, known = furthest[bound.partition]
        at = bisect_left(times, bound.invoked)  # the facts known before the request
        if at and bound.end < known[at - 1][0]:
            fact = known[at - 1][1]
            text = str(fact) if isinstance(fact, Send) else f"{fact.reader} saw the end {fact.end}"
            yield Violation("stale-end", f"{bound.reader} saw the end {bound.end} after {text}", bound.ended)


def _furthest(facts: list[tuple[float, int, Send | Bound]]) -> tuple[list[float], list[tuple[int, Send | Bound]]]:
    """Return the times in ascending order, and for each the highest end offset known by then, with its source."""
    facts.sort(key=lambda fact: fact[0])
    times: list[float] = []
    known: list[tuple[int, Send | Bound]] = []
    for time, end, fact in facts:
        times.append(time)
        known.append((end, fact) if not known or end > known[-1][0] else known[-1])
    return times, known


def linearizability(history: History) -> Iterator[Violation]:
    """Each register has one order of its operations that respects real time and explains every response.

    A search that gives up proves nothing, so it is reported too.
    """
    for name, outcome in verify_registers(history.calls):
        if outcome.broken:
            yield Violation("linearizability", f"{name}: {outcome.broken}", outcome.time)
        elif outcome.undecided:
            yield Violation("linearizability", f"{name}: {UNDECIDED}", 0.0)


def write_gap(history: History) -> Iterator[Violation]:
    """No publish waits longer for its acknowledgement than the limit allows."""
    limit_s = history.limits.write_gap_s
    if limit_s is not None:
        for partition, pause in partition_pauses(history).items():
            if pause.seconds > limit_s and pause.send is not None:
                text = f"{partition}: {pause.send} waited {pause.seconds * 1000:.0f} ms (limit {limit_s * 1000:.0f})"
                yield Violation("write-gap", text, pause.send.due)
    if any(fault.gap_max_s is not None for fault in history.faults):
        for fault, seconds, where in fault_pauses(history):
            if fault.gap_max_s is not None and seconds > fault.gap_max_s:
                wait = f"{seconds * 1000:.0f} ms (limit {fault.gap_max_s * 1000:.0f})"
                text = f"{where}: around {fault.kind} of {fault.target} a publish waited {wait}"
                yield Violation("write-gap", text, fault.began)


def stuck(history: History) -> Iterator[Violation]:
    """After the faults have healed, every operation ends within the limit and all replicas serve the same records."""
    for text in history.unfinished:
        yield Violation("stuck", text, 0.0)
    settle_s = history.limits.settle_s
    for send in history.sends:
        if send.status == OPEN:
            yield Violation("stuck", f"{send} has no outcome", send.invoked)
        elif settle_s is not None and history.healed != NEVER:
            waited = send.ended - max(send.invoked, history.healed)
            if waited > settle_s:
                yield Violation("stuck", f"{send} ended {waited:.1f} s after the last fault", send.invoked)
    for partition, replicas in sorted(history.final.items()):
        nodes = _replicas(replicas)
        for node in nodes[1:]:
            if replicas[node] != replicas[nodes[0]]:
                counts = f"{len(replicas[nodes[0]])} and {len(replicas[node])} records"
                yield Violation("stuck", f"{partition} differs on nodes {nodes[0]} and {node}: {counts}", 0.0)


CHECKS: dict[str, Check] = {
    "lost-write": lost_write,
    "lost-key": lost_key,
    "duplicate": duplicate,
    "inconsistent-offsets": inconsistent_offsets,
    "aborted-read": aborted_read,
    "early": early,
    "torn-transaction": torn_transaction,
    "precommitted-read": precommitted_read,
    "nonmonotonic-send": nonmonotonic_send,
    "send-gap": send_gap,
    "poll-skip": poll_skip,
    "nonmonotonic-poll": nonmonotonic_poll,
    "stale-end": stale_end,
    "key-order": key_order,
    "unhandled": unhandled,
    "handled-twice": handled_twice,
    "exactly-once": exactly_once,
    "linearizability": linearizability,
    "write-gap": write_gap,
    "stuck": stuck,
}


def _stored(history: History) -> dict[Partition, dict[Value, int]]:
    """Map each value that any replica serves to its first offset, for each drained partition."""
    out: dict[Partition, dict[Value, int]] = {}
    for partition in sorted(history.final):
        stored: dict[Value, int] = {}
        for offset, value in history.drained(partition):
            stored.setdefault(value, offset)
        out[partition] = stored
    return out


def _replicas(replicas: Mapping[Replica, object]) -> list[Replica]:
    return sorted(replicas, key=str)


def _observations(history: History) -> Iterator[tuple[Partition, int, Value, str, float]]:
    """Yield every observation of a value at an offset, with the observer and the time."""
    for send in history.sends:
        if send.status == OK and send.offset >= 0:
            who = f"writer {send.producer}"
            for index, value in enumerate(send.values):
                yield send.partition, send.offset + index, value, who, send.ended
    for read in history.reads:
        who = f"reader {read.reader}"
        for offset, value in read.records:
            yield read.partition, offset, value, who, read.time
    for partition, replicas in sorted(history.final.items()):
        for node in _replicas(replicas):
            who = f"the final drain of node {node}"
            for offset, value in replicas[node]:
                yield partition, offset, value, who, 0.0


def _any_between(offsets: Sequence[int], first: int, end: int) -> bool:
    """Return whether any of the sorted offsets is in ``range(first, end)``."""
    at = bisect_left(offsets, first)
    return at < len(offsets) and offsets[at] < end
