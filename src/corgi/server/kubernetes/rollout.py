"""The check that a rolling update neither causes an outage nor stalls. It needs no login.

Kubernetes replaces the pods from the last to the first, and waits until each is ready. It looks neither at the earlier
pods nor at the disruption budget. So:

- It is harmful if a ready pod comes after one that is down, because both are then down at once.
- It is harmless if only the last pods are down. They are replaced first, which is how a failed upgrade is repaired.
- It stalls if no pod is ready, because the last pod cannot become ready without a majority.
"""

import contextlib
import enum
import http.client
import socket
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor

from corgi.base.cluster.address import NATIVE_PORT
from corgi.base.errors import CorgiError
from corgi.server.kubernetes.members import poll_delays
from corgi.server.kubernetes.pods import NO_SUCH_NAME, Pods

PROBE_PORT = 9450
PROBE_S = 3.0
WAIT_MAX_S = 120.0  # longer than a pod's restart, and shorter than Helm's default timeout
_WAYS_ON = (
    "repeat this when all pods are ready. If the upgrade is the repair, add --set updateStrategy=OnDelete, and then "
    "delete that pod. To accept an outage, add --set jobs.skipChecks=true, "
    "or --no-hooks to a rollback that keeps the size"
)


class PodState(enum.Enum):
    READY = "is ready"
    UNREADY = "is not ready"
    STOPPED = "is not running"
    ABSENT = "has no address"
    UNKNOWN = "does not answer"


def await_safe_rollout(pods: Pods, timeout_s: float, report: Callable[[str], None]) -> None:
    """Return once the pods can be restarted in turn. Raises CorgiError "timeout"."""
    deadline = time.monotonic() + min(timeout_s, WAIT_MAX_S)
    delays = poll_delays()
    while obstacle := _obstacle(pods, states := _probe_all(pods)):
        if time.monotonic() >= deadline:
            raise obstacle
        report(f"waiting: {obstacle.message}")
        time.sleep(next(delays))
    if pods.count > 1 and set(states.values()) == {PodState.ABSENT}:
        report(f"no pod has an address; if all are Pending, run this and repeat the upgrade: {_recreation(pods)}")


def _probe_all(pods: Pods) -> dict[int, PodState]:
    with ThreadPoolExecutor(pods.count) as threads:
        states = threads.map(probe, map(pods.host, pods.numbers))
    return dict(zip(pods.numbers, states, strict=True))


def probe(host: str) -> PodState:
    """Return the state of one pod. A node that serves no probes counts as ready."""
    try:
        socket.create_connection((host, NATIVE_PORT), PROBE_S).close()
    except socket.gaierror as error:
        return PodState.ABSENT if error.errno in NO_SUCH_NAME else PodState.UNKNOWN
    except ConnectionRefusedError:
        return PodState.STOPPED
    except OSError:
        return PodState.UNKNOWN
    try:
        with contextlib.closing(http.client.HTTPConnection(host, PROBE_PORT, timeout=PROBE_S)) as connection:
            connection.request("GET", "/readyz")
            return PodState.READY if connection.getresponse().status == http.client.OK else PodState.UNREADY
    except ConnectionRefusedError:
        return PodState.READY
    except OSError, http.client.HTTPException:
        return PodState.UNKNOWN


def _obstacle(pods: Pods, states: Mapping[int, PodState]) -> CorgiError | None:
    """Return why the rollout must not start now."""

    def listed(numbers: list[int]) -> str:
        return ", ".join(f"pod {pods.name(number)} {states[number].value}" for number in numbers)

    existing = [number for number, state in states.items() if state is not PodState.ABSENT]
    maybe_ready = [number for number in existing if states[number] in (PodState.READY, PodState.UNKNOWN)]
    if not maybe_ready:
        if pods.count == 1 or not existing:
            return None
        what = f"no pod is ready, so Kubernetes would replace only the last one: {listed(existing)}"
        hint = f"run this, which keeps the volumes, and repeat the upgrade: {_recreation(pods)}"
        return CorgiError("timeout", what, hint=hint)
    last = max(maybe_ready)
    if down := [number for number in range(1, last) if states[number] is not PodState.READY]:
        what = f"{listed(down)}, so restarting pod {pods.name(last)} could stop the cluster"
        return CorgiError("timeout", what, hint=_WAYS_ON)
    return None


def _recreation(pods: Pods) -> str:
    """Return the command after which Helm creates all pods at once."""
    return f"kubectl --namespace {pods.namespace} delete statefulset {pods.release}"
