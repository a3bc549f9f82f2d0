"""Suspicions: which members are suspected, by whom, and how long they have to refute before being declared dead.

As in SWIM, a suspicion is spread to all members including the suspect, which refutes it with a higher incarnation. As
in Lifeguard's local health aware suspicion, the timeout starts long, because a single accuser may itself be unhealthy.
Each independent confirmation shortens it.
"""

from dataclasses import dataclass
from math import log, log2

from corgi.base.ids import NodeId

CONFIRMATIONS = 3  # confirmations that count, in addition to the first accuser
SPREAD_S = 0.2  # time for a suspicion and its refutation to spread, per doubling of the cluster size
CROWD_S = 0.1  # extra time for each other concurrent suspect
LAST_CALL_S = 0.8  # how long before expiry a suspect is pinged again
LEAST_S = 1.0
LONGEST = 5.0  # ratio of the longest to the shortest timeout


@dataclass(slots=True)
class _Suspicion:
    incarnation: int
    began_at: float
    accusers: set[NodeId]


class Suspicions:
    """This member's active suspicions. Times are its monotonic seconds."""

    def __init__(self) -> None:
        self._running: dict[NodeId, _Suspicion] = {}

    def accused(self, node: NodeId, incarnation: int, by: NodeId, now: float) -> bool:
        """Record an accusation. Return whether it is new information."""
        suspicion = self._running.get(node)
        if suspicion is None or suspicion.incarnation < incarnation:
            self._running[node] = _Suspicion(incarnation, now, {by})
            return True
        if suspicion.incarnation > incarnation or by in suspicion.accusers:
            return False
        if len(suspicion.accusers) > CONFIRMATIONS:
            return False
        suspicion.accusers.add(by)
        return True

    def accusers(self, node: NodeId) -> set[NodeId]:
        """Return the members that suspect ``node``."""
        suspicion = self._running.get(node)
        return suspicion.accusers if suspicion is not None else set()

    def over(self, node: NodeId) -> set[NodeId]:
        """End the suspicion of a member that has refuted it or is dead. Return its accusers."""
        suspicion = self._running.pop(node, None)
        return suspicion.accusers if suspicion is not None else set()

    def expired(self, now: float, members: int) -> list[tuple[NodeId, int]]:
        """Return (node, incarnation) of the suspects that have not refuted in time.

        Many concurrent suspicions point to a network fault, and their refutations queue up, so the timeout is extended.
        """
        now -= CROWD_S * (len(self._running) - 1)
        return [
            (node, suspicion.incarnation)
            for node, suspicion in self._running.items()
            if now - suspicion.began_at >= timeout_s(len(suspicion.accusers), members)
        ]

    def doubtful(self, now: float, members: int) -> list[NodeId]:
        """Return suspects with few accusers whose timeout is near. This member may have missed their refutation."""
        ending = self.expired(now + LAST_CALL_S, members)
        return [node for node, _ in ending if len(self._running[node].accusers) <= CONFIRMATIONS]

    def extend_after_stall(self, seconds: float) -> None:
        """Extend the timeouts after a stall of the local event loop, during which a refutation may have gone unread."""
        for suspicion in self._running.values():
            suspicion.began_at += seconds


def timeout_s(accusers: int, members: int) -> float:
    """Return the suspicion timeout for this number of accusers and cluster size."""
    shortest = max(LEAST_S, SPREAD_S * log2(members + 1))
    wanted = min(CONFIRMATIONS, members - 2)  # excludes the suspect and the first accuser
    if wanted < 1:
        return shortest
    confirmed = min(accusers - 1, wanted)
    return shortest * (LONGEST - (LONGEST - 1) * log(confirmed + 1) / log(wanted + 1))
