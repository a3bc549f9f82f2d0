"""What can be wrong with a running node, and the rule for whether a majority may depend on it.

Nodes determine their impairments (``broker/peers/progress``), and report them in heartbeats and status replies.
"""

from collections.abc import Collection, Iterable
from enum import StrEnum
from typing import NamedTuple


class Cause(StrEnum):
    """The kinds of impairment. The values are also the codes of the findings."""

    DISK_HUNG = "disk-hung"
    PROPOSALS_STUCK = "proposals-stuck"
    OUT_OF_FILES = "out-of-files"
    DISK_SLOW = "disk-slow"
    CPU_STARVED = "cpu-starved"
    LINK_DOWN = "link-down"
    LINK_SILENT = "link-silent"
    LINK_STALLED = "link-stalled"
    NAME_UNRESOLVED = "name-unresolved"


class Impairment(NamedTuple):
    """A fault of ``node``, or of its link to ``peer``. A later release may report a ``cause`` that is unknown here."""

    node: int
    cause: str
    peer: int = 0


# A node with one of these makes no durable progress, or is about to stop making it.
BLOCKING: dict[str, str] = {
    Cause.DISK_HUNG: "has a hung disk",
    Cause.PROPOSALS_STUCK: "cannot get its proposals chosen",
    Cause.OUT_OF_FILES: "has no free file descriptors",
}


def cut_peers(node: int, impairments: Iterable[Impairment]) -> set[int]:
    """Return the peers whose link to ``node`` is impaired, according to either end."""
    peers = set()
    for impairment in impairments:
        if impairment.node == node and impairment.peer:
            peers.add(impairment.peer)
        elif impairment.peer == node:
            peers.add(impairment.node)
    return peers


def why_blocked(node: int, impairments: Iterable[Impairment]) -> str:
    """Return why ``node`` makes no progress, as the predicate of a sentence, or "" if it does."""
    for impairment in impairments:
        if impairment.node == node and impairment.cause in BLOCKING:
            return BLOCKING[impairment.cause]
    return ""


def why_cut_off(node: int, working: Collection[int], replicas: int, impairments: Iterable[Impairment]) -> str:
    """Return which links keep ``node`` from a majority of all ``replicas`` among the ``working`` ones, or ""."""
    cut = sorted(cut_peers(node, impairments).intersection(working))
    if cut and 2 * (len(working) - len(cut)) <= replicas:
        return f"has no connection to node {', '.join(map(str, cut))} that works"
    return ""
