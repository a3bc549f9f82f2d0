"""The fault schedule, which depends only on the seed.

The kinds take turns in random order, so a short run has many different ones and a long run has each several times. Some
process faults are combined with a link fault.
"""

import random
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from corgi.lab.chaos.faults import Kind

TOGETHER = 0.25  # probability that a process fault is combined with a link fault
HOLD_S = (0.5, 3.0)
CALM_S = (0.5, 1.5)


class Turn(NamedTuple):
    """Faults that are injected together, each for its ``hold_s``, followed by ``calm_s`` of a healthy cluster."""

    kinds: tuple[Kind, ...]
    hold_s: tuple[float, ...]
    aims: tuple[float, ...]  # compared with Kind.aims_at_leader
    places: tuple[int, ...]  # the node index to use when not targeting the leader
    calm_s: float


def turns(kinds: Sequence[Kind], nodes: int, seed: int) -> Iterator[Turn]:
    """Yield turns indefinitely."""
    chance = random.Random(f"schedule {seed}")
    deck: list[Kind] = []
    links = [kind for kind in kinds if kind.part == "links"]
    while True:
        if not deck:
            deck = list(kinds)
            chance.shuffle(deck)
        together = [deck.pop()]
        if together[0].part == "process" and links and chance.random() < TOGETHER:
            together.append(chance.choice(links))
        yield Turn(
            tuple(together),
            tuple([kind.hold_s or round(chance.uniform(*HOLD_S), 2) for kind in together]),
            tuple([chance.random() for _ in together]),
            tuple([chance.randrange(nodes) for _ in together]),
            round(chance.uniform(*CALM_S), 2),
        )
