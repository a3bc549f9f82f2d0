"""How a pod derives its node, when it joins, and what an upgrade's hooks do, against a cluster in memory."""

import asyncio
import contextlib
import json
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from corgi.base.cluster.incarnation import FoundingState, Incarnation
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.cli.exit_codes import Exit
from corgi.cli.main import main
from corgi.client.admin.nodes import ClusterNode
from corgi.server.config import UNSAFE_PHRASE, gather
from corgi.server.kubernetes.pod_node import PodSupervisor
from corgi.server.kubernetes.pods import PodConfig, Pods
from corgi.server.kubernetes.preflight import check_administrator, check_configuration
from corgi.server.kubernetes.resize import Resize
from corgi.server.kubernetes.volume import adopt_spool, discard_node
from corgi.server.runtime.folder import ASKING, SPOOL, Folder
from corgi.wire.tls.certificates import hosts_of, name_of, read_certificates

pytestmark = pytest.mark.long


SERVICE = "mq.prod.svc.cluster.local"
CLUSTER = "c0" * 16
PODS = Pods(SERVICE, 9)
SEGMENT_BYTES = 1 << 20


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("corgi.server.kubernetes.pod_node.FOUNDING_S", 0)
    monkeypatch.setattr("corgi.server.kubernetes.members.POLL_MIN_S", 0)


class Cluster:
    """Stands in for a client and for ``mq.nodes``. A drained node loses one Paxos group per listing."""

    cluster, incarnation = CLUSTER, "first"

    def __init__(self, *pods: int) -> None:
        self.members = {
            node: ClusterNode(node, f"mq-{pod}.example.com:7450", "", True, False, 2, 0, 0, 0, PODS.address(pod))
            for node, pod in enumerate(pods, 1)
            if pod
        }
        self.calls: list[tuple[object, ...]] = []
        self.errors: list[CorgiError] = []
        self.spooling = self.paused = False
        self.nodes = self

    @contextlib.asynccontextmanager
    async def connect(self, _: str) -> AsyncIterator[Any]:
        if self.errors:
            raise self.errors.pop(0)
        yield self

    async def list(self) -> tuple[ClusterNode, ...]:
        for node, one in self.members.items():
            if one.leaving and one.groups and not self.paused:
                self.members[node] = replace(one, groups=one.groups - 1)
        return tuple(self.members.values())

    async def plan(self) -> SimpleNamespace:
        return SimpleNamespace(paused=self.paused, groups=[SimpleNamespace(replicas=3)])

    async def status(self) -> tuple[SimpleNamespace, ...]:
        return tuple(SimpleNamespace(node=node, counters={"spool_bytes": self.spooling}) for node in self.members)

    async def drain(self, node: int, *, cancel: bool = False, force: bool = False) -> None:
        self.calls.append(("cancel" if cancel else "drain", node))
        self.members[node] = replace(self.members[node], leaving=force)

    async def remove(self, node: int) -> None:
        assert not self.members.pop(node).groups
        self.calls.append(("remove", node))

    async def invite(self, valid: float) -> str:
        self.calls.append(("invite",))
        return f"valid for {valid}"

    async def replace(self, node: int, valid: float) -> str:
        self.calls.append(("replace", node))
        return f"valid for {valid}"

    def resize(self, count: int, timeout_s: float = 60) -> Resize:
        return Resize(Pods(SERVICE, count), self.connect, timeout_s, print)


def pod_config(folder: Path, number: int, count: int, secret: Path | None = None) -> PodConfig:
    members = [{"node": n, "address": PODS.address(n), "kafka": f"{PODS.host(n)}:9092"} for n in range(1, count + 1)]
    values = {"node": number, "members": members, "cluster_id": CLUSTER, "data": str(folder / "data")}
    files = {"tls_ca": "ca.crt", "tls_cert": "tls.crt", "tls_key": "tls.key"}
    tls = {key: str(secret / name) for key, name in files.items()} if secret else {}
    listeners = {"kafka_listen": "0.0.0.0:9092", "listen_without_authentication": UNSAFE_PHRASE}
    return PodConfig(values | tls | listeners, SERVICE)


def found(folder: Path, node: int, count: int) -> None:
    founders = tuple(map(NodeId, range(1, count + 1)))
    state = FoundingState(Incarnation("first", founders))
    options: dict[str, Any] = {"founders": founders, "founding": state, "segment_bytes": SEGMENT_BYTES}
    Folder.bootstrap(folder / "data", bytes.fromhex(CLUSTER), NodeId(node), 1, **options).close()


def init(folder: Path, *options: str) -> int:
    return main(["kubernetes", "init", "mq", "--namespace=prod", f"--dir={folder}", *options])


def init_machines(folder: Path) -> None:
    assert main(["cluster", "init", f"--nodes={PODS.host(1)},{PODS.host(2)}", f"--dir={folder}"]) == 0


def resolving(monkeypatch: pytest.MonkeyPatch, *pods: int, failure: int = socket.EAI_NONAME) -> None:
    def look_up(host: str, _: object) -> None:
        if host not in map(PODS.host, pods):
            raise socket.gaierror(failure, "no address")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)


# The configuration of a pod


@pytest.mark.parametrize(
    ("service", "count"), [("mq", 3), ("MQ.prod", 3), ("mq..prod", 3), (SERVICE, 0), (SERVICE, 10)]
)
def test_invalid_pods_are_refused(service: str, count: int) -> None:
    with pytest.raises(CorgiError, match="invalid-argument"):
        Pods(service, count)


def test_members_must_be_the_pods(tmp_path: Path) -> None:
    with pytest.raises(CorgiError, match="members must list the pods"):
        PodConfig({"node": 1, "data": str(tmp_path), "members": [{"node": 1, "address": "a.example:7450"}]}, SERVICE)


def test_an_empty_pod_founds_only_with_all_pods(tmp_path: Path) -> None:
    assert [one.node for one in pod_config(tmp_path, 1, 5).current().members] == [1, 2, 3, 4, 5]


def test_an_empty_surplus_pod_does_not_start(tmp_path: Path) -> None:
    with pytest.raises(CorgiError, match="mq-4 is not needed"):
        pod_config(tmp_path, 4, 3).current()


@pytest.mark.parametrize(("founders", "count"), [(1, 3), (5, 3)])
def test_a_founder_keeps_its_members(tmp_path: Path, founders: int, count: int) -> None:
    found(tmp_path, founders, founders)
    members = [(one.address, one.kafka) for one in pod_config(tmp_path, founders, count).current().members]
    members = [(address, kafka.removeprefix("default=")) for address, kafka in members]
    assert members == [(PODS.address(n), f"{PODS.host(n)}:9092") for n in range(1, founders + 1)]


def test_founders_prefer_their_own_certificates_and_joiners_the_shared_one(tmp_path: Path) -> None:
    init_machines(tmp_path / "files")
    assert init(tmp_path / "files") == 0
    secret = tmp_path / "files" / "secret"
    pod, shared = pod_config(tmp_path, 2, 3, secret), name_of(read_certificates(secret / "tls.crt")[0])
    assert [one.name for one in pod.current().members] == ["", "", shared]
    assert (pod.current().tls_key, pod.joining()["tls_key"]) == (str(secret / "node-2.key"), str(secret / "tls.key"))


@pytest.mark.parametrize("stem", ["tls", "node-2"])
def test_a_joined_node_keeps_its_id_and_certificate(tmp_path: Path, stem: str) -> None:
    init_machines(tmp_path / "files")
    assert init(tmp_path / "files") == 0
    certificate, address = tmp_path / "files" / "secret" / f"{stem}.crt", PODS.address(2)
    own: Any = {
        "node": 7,
        "address": address,
        "advertised": address,
        "name": name_of(read_certificates(certificate)[0]),
    }
    options: dict[str, Any] = {"memory_groups": 0, "incarnation": b"d" * 16, "segment_bytes": SEGMENT_BYTES}
    Folder.join(tmp_path / "data", bytes.fromhex(CLUSTER), NodeId(7), 1, founders=[1], members=[own], **options).close()
    config = pod_config(tmp_path, 2, 3, certificate.parent).current()
    assert (config.node, config.tls_cert, config.members[0].kafka) == (
        7,
        str(certificate),
        f"{PODS.host(2)}:9092",
    )


def test_a_joined_pod_beyond_the_size_keeps_running(tmp_path: Path) -> None:
    own: Any = {"node": 7, "address": PODS.address(4), "advertised": PODS.address(4)}
    options: dict[str, Any] = {"memory_groups": 0, "incarnation": b"d" * 16, "segment_bytes": SEGMENT_BYTES}
    Folder.join(tmp_path / "data", bytes.fromhex(CLUSTER), NodeId(7), 1, founders=[1], members=[own], **options).close()
    config = pod_config(tmp_path, 4, 3).current()
    assert config.kafka_advertised == {"default": {7: (PODS.host(4), 9092)}}


def test_a_replacement_starts_at_the_address_of_the_old_node(tmp_path: Path) -> None:
    places = {1: PODS.address(1), 2: PODS.address(2), 3: PODS.address(1), 4: PODS.address(2)}
    members: Any = [{"node": node, "address": place, "advertised": place} for node, place in places.items()]
    options: dict[str, Any] = {"memory_groups": 0, "incarnation": b"d" * 16, "segment_bytes": SEGMENT_BYTES}
    Folder.join(
        tmp_path / "data", bytes.fromhex(CLUSTER), NodeId(4), 1, founders=[1], members=members, **options
    ).close()
    assert [one.node for one in pod_config(tmp_path, 2, 2).current().members] == [3, 4]


# Joining and leaving


@pytest.mark.parametrize(
    ("pods", "call"), [((1, 2), ("invite",)), ((1, 3, 2), ("replace", 2)), ((1, 2, 3, 3), ("replace", 4))]
)
async def test_a_pod_replaces_the_node_at_its_address(tmp_path: Path, pods: tuple[int, ...], call: object) -> None:
    cluster = Cluster(*pods)
    cluster.errors = [CorgiError("unreachable")] * 3
    await PodSupervisor(pod_config(tmp_path, 3, 3), cluster.connect).watch()
    assert cluster.calls == [call]


@pytest.mark.parametrize(
    ("number", "cluster_id", "reason"), [(3, CLUSTER, "must join first"), (2, "d1" * 16, "belong to")]
)
async def test_a_pod_waits_for_its_turn_and_its_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, cluster_id: str, reason: str
) -> None:
    def stop(_: str, **facts: str) -> None:
        raise InterruptedError(facts["message"])

    cluster = Cluster(1)
    cluster.cluster = cluster_id
    monkeypatch.setattr("corgi.server.logs.warning", stop)
    with pytest.raises(InterruptedError, match=reason):
        await PodSupervisor(pod_config(tmp_path, number, 3), cluster.connect).watch()
    assert not cluster.calls


@pytest.mark.parametrize(
    ("founders", "allowed"), [((1, 2, 3), True), ((1,), False), ((1, 2, 3, 4), False), ((), False)]
)
def test_a_pod_rejoins_only_among_the_founders(tmp_path: Path, founders: Any, allowed: bool) -> None:
    supervisor = PodSupervisor(pod_config(tmp_path, 3, 3), Cluster().connect)
    assert supervisor.may_rejoin(Incarnation("first", founders)) == allowed
    assert not supervisor.removed()


@pytest.mark.parametrize(
    ("pods", "incarnation", "deleted"),
    [((1, 2), "first", True), ((1, 2), "second", False), ((1, 2, 3), "first", False)],
)
def test_data_is_deleted_only_after_a_confirmed_removal(
    tmp_path: Path, pods: tuple[int, ...], incarnation: str, deleted: bool
) -> None:
    found(tmp_path, 3, 3)
    cluster, pod = Cluster(*pods), pod_config(tmp_path, 3, 3)
    cluster.incarnation = incarnation
    supervisor = PodSupervisor(pod, cluster.connect)
    assert supervisor.removed()
    with contextlib.nullcontext() if deleted else pytest.raises(CorgiError, match="wrong-cluster"):
        assert not supervisor.follow_up()
    assert pod.has_history != deleted


async def test_a_pod_that_has_just_founded_the_cluster_does_not_join_it(tmp_path: Path) -> None:
    async def list_after_founding() -> tuple[ClusterNode, ...]:
        found(tmp_path, 3, 3)
        asyncio.get_running_loop().call_soon(watching.cancel)
        return tuple(cluster.members.values())

    cluster = Cluster(1, 2, 3)
    cluster.list = list_after_founding
    watching = asyncio.create_task(PodSupervisor(pod_config(tmp_path, 3, 3), cluster.connect).watch())
    await asyncio.wait([watching])
    assert (watching.cancelled(), cluster.calls) == (True, [])


def test_the_spool_and_a_pending_join_survive_a_discard(tmp_path: Path) -> None:
    data = tmp_path / "data"
    found(tmp_path, 1, 1)
    (data / SPOOL).mkdir()
    (data / SPOOL / "file").write_text("the only copy")
    (data / ASKING).write_text("00")
    for _ in range(2):
        discard_node(data)
        assert [path.name for path in data.iterdir()] == [ASKING]
    found(tmp_path, 2, 2)
    adopt_spool(data)
    assert (data / SPOOL / "file").read_text() == "the only copy"
    assert list(tmp_path.iterdir()) == [data]


def test_a_running_node_is_not_discarded(tmp_path: Path) -> None:
    found(tmp_path, 1, 1)
    with Folder.open(tmp_path / "data", NodeId(1)), pytest.raises(CorgiError, match="data-folder-in-use"):
        discard_node(tmp_path / "data")


# The hooks


async def test_nodes_are_drained_by_pod_and_removed_afterwards() -> None:
    cluster = Cluster(1, 4, 2, 5, 3, 10)  # the last runs elsewhere
    await cluster.resize(3).prepare()
    assert cluster.calls == [("drain", 2), ("drain", 4)]
    assert [one.groups for one in cluster.members.values()] == [2, 0, 2, 0, 2, 2]
    for _ in range(2):
        await cluster.resize(3).finish()
    assert cluster.calls[2:] == [("remove", 2), ("remove", 4)]


async def test_only_the_first_hook_cancels_drains() -> None:
    cluster = Cluster(1, 2, 3, 3)
    for node in (2, 3):  # node 3 has a replacement
        cluster.members[node] = replace(cluster.members[node], leaving=True)
    await cluster.resize(3).finish()
    assert not cluster.calls
    await cluster.resize(3).prepare()
    assert cluster.calls == [("cancel", 2)]


@pytest.mark.parametrize(("obstacle", "text"), [("paused", "moves are paused"), ("spooling", "spooled messages")])
async def test_an_unfinished_drain_fails(obstacle: str, text: str) -> None:
    cluster = Cluster(1, 2)
    cluster.members[2] = replace(cluster.members[2], groups=1)
    setattr(cluster, obstacle, True)
    with pytest.raises(CorgiError, match=text):
        await cluster.resize(1, timeout_s=0).prepare()


async def test_a_missing_pod_is_named() -> None:
    with pytest.raises(CorgiError, match="mq-2 has not joined"):
        await Cluster(1).resize(3, timeout_s=0).finish()


async def test_a_broken_cluster_can_be_upgraded(monkeypatch: pytest.MonkeyPatch) -> None:
    resolving(monkeypatch, 1, 2, 3)
    cluster = Cluster(1, 2, 3)
    cluster.errors = [CorgiError("unreachable")] * 3
    await cluster.resize(3).prepare()


@pytest.mark.parametrize(("pods", "failure"), [((5,), socket.EAI_NONAME), ((), socket.EAI_AGAIN)])
@pytest.mark.parametrize(
    ("code", "raised"), [("unreachable", "timeout"), ("authentication-failed", "authentication-failed")]
)
async def test_no_pod_is_deleted_without_the_cluster(
    monkeypatch: pytest.MonkeyPatch, pods: tuple[int, ...], failure: int, code: str, raised: str
) -> None:
    resolving(monkeypatch, *pods, failure=failure)
    cluster = Cluster(1, 2, 3, 4, 5)
    cluster.errors = [CorgiError(code)] * 6
    with pytest.raises(CorgiError) as caught:
        await cluster.resize(3, timeout_s=0).prepare()
    assert caught.value.code == raised


# The certificates


def test_certificates_name_the_service_and_survive_renewal(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert init(tmp_path, "--extra-host=mq.example.com", "-o", "json") == 0
    cluster = json.loads(capsys.readouterr().out)["cluster"]
    assert cluster in (tmp_path / "values.yaml").read_text()
    assert main(["cluster", "tls", "renew", f"--ca={tmp_path}"]) == 0
    assert sorted(path.name for path in (tmp_path / "secret").iterdir()) == ["ca.crt", "tls.crt", "tls.key"]
    [certificate] = read_certificates(tmp_path / "secret" / "tls.crt")
    services = ["mq", "mq.prod", "mq.prod.svc", SERVICE]
    ready = [name.replace("mq", "mq-ready") for name in services]
    assert hosts_of(certificate) == [f"*.{SERVICE}", *services, *ready, "mq.example.com"]
    assert pod_config(tmp_path, 1, 1, tmp_path / "secret").current().tls.load().name == f"node-1.{cluster}"


def test_init_overwrites_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    init_machines(tmp_path)
    authority = (tmp_path / "ca" / "ca.key").read_text()
    assert main(["kubernetes", "init", "other", f"--dir={tmp_path}"]) == Exit.USAGE
    assert "not to the pods of" in capsys.readouterr().err
    assert (init(tmp_path), init(tmp_path)) == (Exit.OK, Exit.USAGE)
    assert (tmp_path / "ca" / "ca.key").read_text() == authority
    assert SERVICE in hosts_of(read_certificates(tmp_path / "secret" / "node-2.crt")[0])


@pytest.mark.parametrize("release", ["a.b", "Mq", "m" * 45, "mq-"])
def test_init_refuses_an_invalid_release(tmp_path: Path, release: str) -> None:
    assert main(["kubernetes", "init", release, f"--dir={tmp_path}"]) == Exit.USAGE
    assert not list(tmp_path.iterdir())


def test_hosts_are_added_under_the_same_ca(tmp_path: Path) -> None:
    init_machines(tmp_path)
    assert init(tmp_path, "--extra-host=first.example.com") == Exit.OK
    kept = {name: (tmp_path / name).read_text() for name in ("values.yaml", "secret/ca.crt", "admin/client.key")}
    assert init(tmp_path, "--add-hosts", "--extra-host=*.MQ.example.com") == Exit.OK
    assert kept == {name: (tmp_path / name).read_text() for name in kept}
    assert main(["cluster", "tls", "renew", f"--ca={tmp_path}"]) == Exit.OK
    for stem in ("tls", "node-1", "node-2"):
        [certificate] = read_certificates(tmp_path / "secret" / f"{stem}.crt")
        assert {"first.example.com", "*.mq.example.com", "mq-ready.prod"} <= set(hosts_of(certificate))
    assert main(["kubernetes", "init", "other", "--add-hosts", f"--dir={tmp_path}"]) == Exit.USAGE


def test_nodes_without_tls_get_their_default_names(tmp_path: Path) -> None:
    assert init(tmp_path / "files", f"--cluster-id={CLUSTER}", "--node-ids=1,7") == Exit.OK
    own: Any = {"node": 7, "address": PODS.address(2), "advertised": PODS.address(2)}
    options: dict[str, Any] = {"memory_groups": 0, "incarnation": b"d" * 16, "segment_bytes": SEGMENT_BYTES}
    Folder.join(tmp_path / "data", bytes.fromhex(CLUSTER), NodeId(7), 1, founders=[1], members=[own], **options).close()
    config = pod_config(tmp_path, 2, 2, tmp_path / "files/secret").current()
    assert config.tls.load().name == f"node-7.{CLUSTER}"


@pytest.mark.parametrize(
    "options", [[f"--cluster-id={CLUSTER}"], ["--node-ids=1"], ["--cluster-id=c0", "--node-ids=1"], ["--extra-host=*"]]
)
def test_init_refuses_incomplete_options(tmp_path: Path, options: list[str]) -> None:
    assert init(tmp_path, *options) == Exit.USAGE
    assert not list(tmp_path.iterdir())


# The checks of the values


def variables(secret: Path, external: str = "", **keys: str) -> dict[str, str]:
    """Return what the chart sets for three pods."""
    members = [{"node": n, "address": PODS.address(n), "advertised": external.format(pod=n)} for n in (1, 2, 3)]
    files = {"tls_ca": "ca.crt", "tls_cert": "tls.crt", "tls_key": "tls.key"}
    found = {key: str(secret / name) for key, name in files.items()}
    found |= {
        "node": "1",
        "members": json.dumps(members),
        "data": str(secret.with_name("data")),
        "listen": "0.0.0.0:7450",
    }
    found |= {"cluster_id": CLUSTER, "authentication": "required", "first_admin": "admin"} | keys
    return {f"CORGI_{key.upper()}": value for key, value in found.items()}


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ({"suspicion_ms": "1"}, "CORGI_SUSPICION_MS"),
        ({"object_store": "s3://"}, "(?i)object_store|bucket"),
        ({"external": "mq-{pod}.example.com:7450"}, "not valid for mq-3.example.com"),
    ],
)
def test_values_that_stop_a_node_are_refused(tmp_path: Path, keys: dict[str, str], cause: str) -> None:
    assert init(tmp_path, "--extra-host=mq-1.example.com", "--extra-host=mq-2.example.com") == Exit.OK
    check_configuration(variables(tmp_path / "secret"), Pods(SERVICE, 3), pytest.fail, certificates=True)
    with pytest.raises(CorgiError, match=cause):
        check_configuration(variables(tmp_path / "secret", **keys), Pods(SERVICE, 3), print, certificates=True)
    assert not (tmp_path / "data").exists()


def test_missing_secret_and_unknown_key_only_warn(tmp_path: Path) -> None:
    lines: list[str] = []
    check_configuration(variables(tmp_path, team="a"), Pods(SERVICE, 3), lines.append, certificates=True)
    assert "CORGI_TEAM " in lines[0]
    assert "tls.secretName does not exist" in lines[1]


@pytest.mark.parametrize(("name", "has_cluster"), [("admin", False), ("ops", True), ("ops", False)])
async def test_no_cluster_is_founded_for_another_administrator(tmp_path: Path, name: str, has_cluster: bool) -> None:
    await asyncio.to_thread(init, tmp_path)
    pod = PodConfig(gather(None, variables(tmp_path / "secret", first_admin=name), {})[0], SERVICE)
    cluster = Cluster(1, 2, 3)
    cluster.errors = [] if has_cluster else [CorgiError("unreachable")] * 2
    is_refused = name != "admin" and not has_cluster
    with pytest.raises(CorgiError, match="name is 'ops'") if is_refused else contextlib.nullcontext():
        await check_administrator(pod, tmp_path / "admin/client.crt", cluster.connect)


@pytest.mark.parametrize("has_certificate", [False, True])
async def test_a_refused_certificate_stops_the_upgrade(monkeypatch: pytest.MonkeyPatch, has_certificate: bool) -> None:
    resolving(monkeypatch, 1, 2, 3)
    cluster = Cluster(1, 2, 3)
    cluster.errors = [CorgiError("authentication-failed")] * 6
    with pytest.raises(CorgiError) if has_certificate else contextlib.nullcontext():
        await cluster.resize(3).prepare(has_certificate=has_certificate)


@pytest.mark.parametrize("is_rolling", [False, True])
async def test_an_outdated_cluster_is_not_rolled(monkeypatch: pytest.MonkeyPatch, is_rolling: bool) -> None:
    resolving(monkeypatch, 1, 2, 3)
    cluster = Cluster(1, 2, 3)
    cluster.errors = [CorgiError("unsupported-version")] * 3
    with pytest.raises(CorgiError, match="could not link") if is_rolling else contextlib.nullcontext():
        await cluster.resize(3).prepare(is_rolling=is_rolling)
