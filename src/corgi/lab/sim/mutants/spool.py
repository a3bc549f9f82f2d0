"""Mutants that lose, duplicate or reorder spooled messages."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from corgi.broker.spool import group_spool
from corgi.core.log.spool import Entry, decode_file
from corgi.core.state.partitions import spooled
from corgi.lab.sim.mutants.mutant import PLAIN, Mutant


def take_each_copy_for_new() -> tuple[object, str, Callable[..., bool]]:
    return spooled, "was_stored", lambda *_: False


def overlook_holes() -> tuple[object, str, Callable[..., bool]]:
    return spooled, "was_stored", lambda producer, first, _: first < producer.next_sequence


def drain_the_newest_first() -> tuple[object, str, Callable[..., Any]]:
    def backwards(cluster: bytes, content: bytes) -> tuple[list[Entry], int]:
        entries, unreadable = decode_file(cluster, content)
        return entries[::-1], unreadable

    return group_spool, "decode_file", backwards


AVAILABLE = replace(PLAIN, available=True, short=True, nodes=3, faults=("kill", "client-cut"))

SPOOL_MUTANTS: dict[str, Mutant] = {
    "spooled-twice": Mutant(
        "of all copies of a spooled batch one is stored", (take_each_copy_for_new,), ("duplicate",), 0.7, AVAILABLE
    ),
    "spooled-overtaken": Mutant(
        "a spooled batch is stored also when later ones of its producer came first, by another node",
        (overlook_holes,),
        ("lost-write",),
        0.6,
        AVAILABLE,
    ),
    "spool-backwards": Mutant(
        "a spool is drained in the order in which it was filled",
        (drain_the_newest_first,),
        ("reordered", "lost-write"),
        0.7,
        AVAILABLE,
    ),
}
