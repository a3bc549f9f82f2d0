"""Faults that leave a node running and half broken, each for the duration of a ``with`` block.

Those that need only a ``Breakable`` are applied from outside, so they work on any broker.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, NamedTuple, Protocol

from corgi.base.cluster.impairments import Cause
from corgi.lab.chaos.cluster import ChaosCluster
from corgi.lab.chaos.network import Network

PACKET_BYTES_MAX = 4_000  # heartbeats are smaller
NARROW_BYTES_S = 50_000
CRAWLING_S = 0.2  # a hundred times a sync of 2 ms
STOPPED_S, RUNNING_S = 0.09, 0.01


class Breakable(Protocol):
    """A cluster whose links can be broken and whose processes can be paused."""

    @property
    def network(self) -> Network: ...
    def pause(self, number: int) -> None: ...
    def resume(self, number: int) -> None: ...


class LastingFault(NamedTuple):
    """A kind of lasting fault.

    Attributes:
        inject: Takes the cluster and the node.
        summary: A description for tables.
        codes: The health report must name the node in a finding with one of these codes.
        cuts_off: It must also report that this node is cut off.
    """

    inject: Callable[[ChaosCluster, int], AbstractContextManager[None]]
    summary: str
    codes: tuple[str, ...]
    cuts_off: bool = False


def stalled_data(cluster: Breakable, node: int) -> AbstractContextManager[None]:
    return _on_links(cluster, node, partial(cluster.network.drop_large, bytes_max=PACKET_BYTES_MAX))


def narrow_data(cluster: Breakable, node: int) -> AbstractContextManager[None]:
    return _on_links(cluster, node, partial(cluster.network.throttle, bytes_per_s=NARROW_BYTES_S))


def mute(cluster: Breakable, node: int) -> AbstractContextManager[None]:
    return _on_links(cluster, node, cluster.network.hold, incoming=False)


def deaf(cluster: Breakable, node: int) -> AbstractContextManager[None]:
    return _on_links(cluster, node, cluster.network.hold, outgoing=False)


@contextlib.contextmanager
def starved_cpu(cluster: Breakable, *nodes: int) -> Iterator[None]:
    """Let the nodes run for a tenth of the time."""
    ended = threading.Event()

    def starve() -> None:
        while not ended.wait(RUNNING_S):
            for node in nodes:
                cluster.pause(node)
            ended.wait(STOPPED_S)
            for node in nodes:
                cluster.resume(node)

    thread = threading.Thread(target=starve, name="chaos-starve", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


@contextlib.contextmanager
def unresolved_name(cluster: ChaosCluster, node: int) -> Iterator[None]:
    """Fail the lookups for the node's links, and refuse their old addresses, which a node would otherwise reuse."""
    others = _others(cluster, node)
    with contextlib.ExitStack() as faults:
        faults.enter_context(_in_process(cluster, node, unresolved=others))
        for other in others:
            faults.enter_context(_in_process(cluster, other, unresolved=(node,)))
        faults.enter_context(_on_links(cluster, node, cluster.network.refuse, incoming=False))
        yield


def _others(cluster: Breakable, node: int) -> tuple[int, ...]:
    return tuple(other for other in cluster.network.nodes if other != node)


@contextlib.contextmanager
def _on_links(
    cluster: Breakable, node: int, impair: Callable[[int, int], None], *, outgoing: bool = True, incoming: bool = True
) -> Iterator[None]:
    for other in _others(cluster, node):
        if outgoing:
            impair(node, other)
        if incoming:
            impair(other, node)
    try:
        yield
    finally:
        cluster.network.heal()


@contextlib.contextmanager
def _in_process(cluster: ChaosCluster, node: int, **faults: Any) -> Iterator[None]:
    cluster.set_faults(node, **faults)
    try:
        yield
    finally:
        cluster.set_faults(node)


def _setting(**faults: Any) -> Callable[[ChaosCluster, int], AbstractContextManager[None]]:
    return lambda cluster, node: _in_process(cluster, node, **faults)


_STALLED = (Cause.LINK_STALLED,)
_SILENT = (Cause.LINK_SILENT, Cause.LINK_DOWN)

LASTING_FAULTS: dict[str, LastingFault] = {
    "stalled-data": LastingFault(stalled_data, "Its links drop large packets", _STALLED, cuts_off=True),
    "narrow-data": LastingFault(narrow_data, "Its links carry 50 kB/s per connection", _STALLED, cuts_off=True),
    "mute": LastingFault(mute, "It cannot send to its peers", _SILENT, cuts_off=True),
    "deaf": LastingFault(deaf, "It cannot receive from its peers", _SILENT, cuts_off=True),
    "hung-disk": LastingFault(_setting(hung=True), "Its disk hangs", (Cause.DISK_HUNG,)),
    "crawling-disk": LastingFault(_setting(slow_s=CRAWLING_S), "Its disk takes 200 ms per write", (Cause.DISK_SLOW,)),
    "starved-cpu": LastingFault(starved_cpu, "It runs for 10 ms in every 100 ms", (Cause.CPU_STARVED,)),
    "no-files": LastingFault(_setting(no_files=True), "It has no file descriptors", (Cause.OUT_OF_FILES,)),
    "unresolved-name": LastingFault(
        unresolved_name, "Its name does not resolve", (Cause.NAME_UNRESOLVED,), cuts_off=True
    ),
    "blocked-log": LastingFault(_setting(blocked_log=True), "Nothing reads its log output", ("log-output-blocked",)),
}
