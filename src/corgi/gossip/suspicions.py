"""Who is suspected, by whom, and how long he has to speak up before he counts as dead.

SWIM: a suspicion is told to everybody, the suspect too, who denies it in a higher incarnation. Lifeguard's "local
health aware suspicion": a single accuser may himself be ill, so his suspicion runs long; each further one who found the
same by himself shortens it.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import log, log2

from corgi.base.ids import NodeId

CONFIRMATIONS = 3  # that count, beyond the first accuser
SPREAD_S = 0.2  # of the time that a word and its denial need, for each doubling of the members
CROWD_S = 0.1  # more time for each other who is suspected
LAST_CALL_S = 0.8  # before its end
LEAST_S = 1.0
LONGEST = 5.0  # times the shortest


@dataclass(slots=True)
class _Suspicion:
    incarnation: int
    began_at: float
    accusers: set[NodeId]


class Suspicions:
    """All suspicions that run here. Times are this member's monotonic seconds."""

    def __init__(self) -> None:
        self._running: dict[NodeId, _Suspicion] = {}

    def accused(self, node: NodeId, incarnation: int, by: NodeId, now: float) -> bool:
        """Take an accusation; whether it says more than was known here."""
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
        """Who suspects it; nobody, if it is not suspected."""
        suspicion = self._running.get(node)
        return suspicion.accusers if suspicion is not None else set()

    def over(self, node: NodeId) -> set[NodeId]:
        """It has denied it, or is dead; who had accused it."""
        suspicion = self._running.pop(node, None)
        return suspicion.accusers if suspicion is not None else set()

    def expired(self, now: float, members: int) -> list[tuple[NodeId, int]]:
        """Who has not spoken up in time, and in which incarnation.

        Where many are suspected at once, a link is to blame rather than they, and their denials wait for each other.
        """
        now -= CROWD_S * (len(self._running) - 1)
        return [
            (node, suspicion.incarnation)
            for node, suspicion in self._running.items()
            if now - suspicion.began_at >= patience_s(len(suspicion.accusers), members)
        ]

    def doubtful(self, now: float, members: int) -> list[NodeId]:
        """Whose time is nearly up although few accuse them: their denial may have missed this member."""
        ending = self.expired(now + LAST_CALL_S, members)
        return [node for node, _ in ending if len(self._running[node].accusers) <= CONFIRMATIONS]

    def stood_still(self, seconds: float) -> None:
        """This member's own loop did: a denial may wait unread."""
        for suspicion in self._running.values():
            suspicion.began_at += seconds


def patience_s(accusers: int, members: int) -> float:
    """How long a suspicion runs among so many members."""
    shortest = max(LEAST_S, SPREAD_S * log2(members + 1))
    wanted = min(CONFIRMATIONS, members - 2)  # neither the suspect nor the first accuser
    if wanted < 1:
        return shortest
    confirmed = min(accusers - 1, wanted)
    return shortest * (LONGEST - (LONGEST - 1) * log(confirmed + 1) / log(wanted + 1))
