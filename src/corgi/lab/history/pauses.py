"""Write pauses, per partition and per fault. Delayed messages are excluded.

A partition's pause is the longest time that a publish to it waited for its acknowledgement, measured from its scheduled
time. An unacknowledged publish waited at least until its producer gave up. Measuring the pause between acknowledgements
across all partitions would hide a single stalled partition.
"""

from bisect import bisect_left
from collections import defaultdict
from typing import NamedTuple

from corgi.lab.history.model import NEVER, OK, Fault, History, Partition, Send

AFTERMATH_S = 2.0  # waits that begin this soon after a fault are attributed to it


class Pause(NamedTuple):
    """The longest wait of a partition (s), and the publish that waited."""

    seconds: float
    send: Send | None


class FaultPause(NamedTuple):
    """The longest wait around one fault, over all partitions."""

    fault: Fault
    seconds: float
    partition: Partition | None


def partition_pauses(history: History) -> dict[Partition, Pause]:
    """Return the pause of each partition that was written to."""
    last = _last_time(history)
    pauses: dict[Partition, Pause] = {}
    for send in _immediate(history):
        waited = _waited(send, last)
        known = pauses.get(send.partition)
        if known is None or waited > known.seconds:
            pauses[send.partition] = Pause(waited, send)
    return dict(sorted(pauses.items()))


def fault_pauses(history: History) -> list[FaultPause]:
    """Return the longest wait around each fault, in the order of the faults.

    A publish counts if it was waiting between the fault's start and shortly after its end. Its wait is measured from
    the fault's start at the earliest and to the next fault's start at the latest, because the rest has another cause.
    """
    last = _last_time(history)
    faults = sorted(history.faults, key=lambda fault: fault.began)
    waits = sorted((send.due, _waited(send, last), send.partition) for send in _immediate(history))
    out = []
    longest = max((wait for _, wait, _ in waits), default=0.0)
    dues = [due for due, _, _ in waits]
    for number, fault in enumerate(faults):
        ended = fault.ended if fault.ended >= fault.began else last
        following = next((other.began for other in faults[number + 1 :] if other.began >= ended), float("inf"))
        until = min(ended + AFTERMATH_S, following)
        best = FaultPause(fault, 0.0, None)
        for at in range(bisect_left(dues, fault.began - longest), bisect_left(dues, until)):
            due, waited, partition = waits[at]
            if due + waited >= fault.began:
                because = min(due + waited, following) - max(due, fault.began)
                if because > best.seconds:
                    best = FaultPause(fault, because, partition)
        out.append(best)
    return out


def least_rate(history: History) -> float:
    """Return the lowest rate of scheduled publishes (per second) to any partition, or 0 if there are none."""
    spans: dict[Partition, list[float]] = defaultdict(lambda: [float("inf"), NEVER, 0])
    for send in [send for send in history.sends if send.scheduled >= 0]:
        span = spans[send.partition]
        span[0] = min(span[0], send.due)
        span[1] = max(span[1], send.due)
        span[2] += 1
    return min(((count - 1) / (end - start) for start, end, count in spans.values() if end > start), default=0.0)


def _immediate(history: History) -> list[Send]:
    return [send for send in history.sends if send.not_before < 0]


def _waited(send: Send, last: float) -> float:
    return (send.ended if send.ended >= 0 else last) - send.due


def _last_time(history: History) -> float:
    """Return the time of the last acknowledgement."""
    return max((send.ended for send in history.sends if send.status == OK), default=0.0)
