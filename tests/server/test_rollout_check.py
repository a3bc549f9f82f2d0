"""When the first hook lets Kubernetes restart the pods in turn."""

import contextlib
import itertools
import socket
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from corgi.base.errors import CorgiError
from corgi.server.kubernetes import rollout
from corgi.server.kubernetes.pods import Pods
from corgi.server.kubernetes.rollout import PodState, await_safe_rollout, probe

SERVICE = "mq.prod.svc.cluster.local"
READY, UNREADY, STOPPED, ABSENT, UNKNOWN = PodState
RECREATION = "kubectl --namespace prod delete statefulset mq"


@pytest.fixture
def check(monkeypatch):
    """Return a function that runs the check against successive states of the pods, and returns its report."""
    monkeypatch.setattr("corgi.server.kubernetes.members.POLL_MIN_S", 0)

    def run(*rounds, timeout_s=0):
        pods, remaining, lines = Pods(SERVICE, len(rounds[0])), list(rounds), []

        def probe_all(_):
            states = remaining.pop(0) if len(remaining) > 1 else remaining[0]
            return dict(enumerate(states, 1))

        monkeypatch.setattr(rollout, "_probe_all", probe_all)
        await_safe_rollout(pods, timeout_s, lines.append)
        return lines

    return run


def stops_a_pod_beside_one_that_is_down(ready):
    """Replace the pods as the StatefulSet controller does. Each replacement becomes ready."""
    ready = list(ready)
    for index in reversed(range(len(ready))):
        if ready[index] and not all(ready):
            return True
        ready[index] = True
    return False


@pytest.mark.parametrize("count", [1, 2, 3, 5])
def test_exactly_the_harmful_rollouts_are_refused(check, count):
    for states in itertools.product([READY, STOPPED, ABSENT], repeat=count):
        if READY not in states:
            continue
        is_harmful = stops_a_pod_beside_one_that_is_down(state is READY for state in states)
        with pytest.raises(CorgiError) if is_harmful else contextlib.nullcontext():
            check(states)


def test_refusal_names_the_pods_and_both_ways_on(check):
    with pytest.raises(
        CorgiError, match="mq-1 has no address, pod mq-3 is not ready, so restarting pod mq-4"
    ) as caught:
        check([ABSENT, READY, UNREADY, READY, STOPPED])
    assert "jobs.skipChecks=true" in caught.value.hint
    assert "updateStrategy=OnDelete" in caught.value.hint


def test_waits_for_a_pod_that_returns(check):
    [line] = check([STOPPED, READY, READY], [READY] * 3, timeout_s=3600)
    assert line.startswith("waiting: pod mq-1 is not running")


def test_wait_ends_before_the_hooks_timeout(check, monkeypatch):
    monkeypatch.setattr(rollout, "WAIT_MAX_S", 0)
    with pytest.raises(CorgiError, match="mq-1"):
        check([STOPPED, READY], timeout_s=3600)


@pytest.mark.parametrize("states", [[STOPPED] * 3, [UNREADY, ABSENT, STOPPED]])
def test_stalled_rollout_names_the_command(check, states):
    with pytest.raises(CorgiError, match="no pod is ready") as caught:
        check(states)
    assert caught.value.hint.endswith(RECREATION)


def test_unreachable_pods_are_no_reason_to_delete_them(check):
    with pytest.raises(CorgiError, match="does not answer") as caught:
        check([UNKNOWN] * 3)
    assert RECREATION not in caught.value.hint


def test_upgrade_continues_without_pods(check):
    [line] = check([ABSENT] * 3)
    assert line.endswith(RECREATION)


@pytest.mark.parametrize("state", list(PodState))
def test_single_pod_can_always_be_replaced(check, state):
    assert check([state]) == []


@contextlib.contextmanager
def serving(status):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(status if self.path == "/readyz" else 404)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server.server_port
        finally:
            server.shutdown()
            thread.join()


@pytest.mark.parametrize(
    ("is_running", "status", "expected"),
    [(True, 200, READY), (True, 503, UNREADY), (True, None, READY), (False, 200, STOPPED)],
)
def test_probe_reads_both_ports(monkeypatch, is_running, status, expected):
    with socket.socket() as closed, socket.create_server(("127.0.0.1", 0)) as native, serving(status) as probes:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setattr(rollout, "PROBE_S", 3600)
        monkeypatch.setattr(rollout, "NATIVE_PORT", (native if is_running else closed).getsockname()[1])
        monkeypatch.setattr(rollout, "PROBE_PORT", probes if status else closed.getsockname()[1])
        assert probe("127.0.0.1") is expected


@pytest.mark.parametrize(
    ("failure", "expected"),
    [
        (socket.gaierror(socket.EAI_NONAME, "no such name"), ABSENT),
        (socket.gaierror(socket.EAI_AGAIN, "the name server is down"), UNKNOWN),
        (TimeoutError(), UNKNOWN),
    ],
)
def test_only_a_denied_name_means_absent(monkeypatch, failure, expected):
    def connect(*_):
        raise failure

    monkeypatch.setattr(socket, "create_connection", connect)
    assert probe(f"mq-1.{SERVICE}") is expected
