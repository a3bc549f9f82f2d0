"""The check ``abandoned-wait``: every wait of a node's coroutines ends (``broker/service/driver``)."""

from typing import Any, NamedTuple

from corgi.broker.service.driver import Routine
from corgi.broker.service.futures import Future
from corgi.lab.sim.checks.findings import Focus
from corgi.lab.sim.cluster import Cluster
from corgi.lab.sim.process import Process

WAIT_S = 60.0  # longer than the timeout of any simulated request


class _Wait(NamedTuple):
    process: Process
    routine: Routine[Any]
    future: Future[Any] | None


class OpenWaits:
    """The waits that are in progress when this is created."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._waits = [
            _Wait(process, routine, routine.awaited)
            for process in filter(None, map(cluster.process_of, cluster.members))
            for routine in process.node.driver.unfinished
        ]
        cluster.findings.tally.judge("abandoned-wait", 1)

    def have_ended(self) -> bool:
        """Return whether each wait has ended, or its process."""
        self._waits = [
            wait
            for wait in self._waits
            if wait.routine.awaited is wait.future and self._cluster.process_of(wait.process.id) is wait.process
        ]
        return not self._waits

    def report(self) -> None:
        for process, routine, _ in self._waits:
            text = f"node {process.id}: {routine.name} has waited for more than {WAIT_S:.0f} s"
            self._cluster.findings.violate("abandoned-wait", text, Focus(process.id))
