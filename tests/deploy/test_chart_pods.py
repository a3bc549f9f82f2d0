"""The Helm chart's pods, run as processes in namespaces: installing, resizing, losing volumes and upgrading."""

import base64
import contextlib
import json
import shutil
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import yaml
from chart_support import CLUSTER_ID, NAMESPACE, RELEASE, SERVICE, render, unpack_release
from small_kubernetes import JobFailedError, Kubernetes

from corgi.cli.main import main
from corgi.wire.tls import certificates as x

# Dozens of processes start, each for seconds on a busy machine.
pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.integration("helm", "user-namespaces")]

CLIENT = Path(__file__).with_name("chart_client.py")
SMALL = {"groups": 3, "memory_groups": 0}  # fewer Paxos groups to move
INSECURE = {"insecure": True, "clusterId": CLUSTER_ID, "config": SMALL}

Ask = Callable[[str], Any]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Kubernetes]:
    with contextlib.closing(Kubernetes(tmp_path / "cluster")) as kubernetes:
        yield kubernetes


def create_secrets(cluster: Kubernetes, folder: Path, *options: str) -> dict[str, Any]:
    """Follow the guide up to helm install, and return the generated values."""
    assert main(["kubernetes", "init", RELEASE, "--namespace", NAMESPACE, "--dir", str(folder), *options]) == 0
    cluster.secrets["mq-tls"] = {path.name: path.read_text() for path in (folder / "secret").iterdir()}
    cluster.secrets["mq-admin"] = {f"tls.{end}": (folder / f"admin/client.{end}").read_text() for end in ("crt", "key")}
    return dict(yaml.safe_load((folder / "values.yaml").read_text()))


def application(cluster: Kubernetes, folder: Path | None = None, host: str = RELEASE) -> Any:
    """Start the client. It knows only the Service's name."""
    return cluster.client(CLIENT, folder or cluster.claim("none"), f"{host}:7450", *["/files/admin"] * bool(folder))


def pods(*ids: int) -> list[list[object]]:
    return [[f"mq-{number}", node] for number, node in enumerate(ids, 1)]


def brokers(count: int) -> list[str]:
    return [f"mq-{number}.{SERVICE}:9092" for number in range(1, count + 1)]


def incarnations(cluster: Kubernetes) -> set[str | None]:
    return {cluster.incarnation(pod.index) for pod in cluster.nodes}


@pytest.mark.parametrize(
    "sizes", [(2, 1), pytest.param((3, 5, 3), marks=pytest.mark.campaign)], ids=["1-2-1", "1-3-5-3"]
)
def test_grows_and_shrinks_by_one_value(cluster: Kubernetes, tmp_path: Path, sizes: tuple[int, ...]) -> None:
    config = SMALL if max(sizes) == 2 else {}
    cluster.install(create_secrets(cluster, tmp_path / "files") | {"nodes": 1, "config": config})
    cluster.wait_until_ready()
    first, founded = cluster.node(1), incarnations(cluster)
    with application(cluster, tmp_path / "files") as ask:
        ask("start")
        ask("user")
        for count in sizes:
            cluster.upgrade(nodes=count)
            cluster.wait_until_ready()
            assert ask("nodes") == pods(*range(1, count + 1))
            assert ask("kafka") == brokers(count)
            assert incarnations(cluster) == founded
        assert ask("check") > 10
    assert (cluster.node(1), first.starts) == (first, 1), "resizing restarts no pod"
    assert len(json.loads(first.execute("node", "list", "-o", "json"))) == sizes[-1]


@pytest.mark.campaign
def test_grows_again_onto_old_volumes(cluster: Kubernetes, tmp_path: Path) -> None:
    cluster.install(create_secrets(cluster, tmp_path / "files") | {"nodes": 5, "config": SMALL})
    cluster.wait_until_ready()
    founded = incarnations(cluster)
    with application(cluster, tmp_path / "files") as ask:
        ask("start")
        for ids in ((1, 2, 3), (1, 2, 3, 6, 7), (1,), (1, 8, 9)):
            cluster.upgrade(nodes=len(ids))
            assert ask("nodes") == pods(*ids)
            cluster.delete(cluster.nodes[-1])
            cluster.reconcile()
            cluster.wait_until_ready()
            assert incarnations(cluster) == founded
        ask("check")


@pytest.mark.campaign
def test_a_pod_never_takes_the_id_of_another_node(cluster: Kubernetes) -> None:
    """Without TLS, no certificate keeps pod 4 from rejoining as node 4, which runs in pod 3."""
    cluster.install(INSECURE | {"nodes": 3})
    cluster.wait_until_ready()
    with application(cluster) as ask:
        ask("start")
        for ids in ((1, 2), (1, 2, 4), (1, 2, 4, 5)):
            cluster.upgrade(nodes=len(ids))
            assert ask("nodes") == pods(*ids)
        ask("check")


@pytest.mark.campaign
def test_new_pods_wait_for_the_only_old_one(cluster: Kubernetes) -> None:
    cluster.install(INSECURE | {"nodes": 1})
    cluster.wait_until_ready()
    founded = incarnations(cluster)
    cluster.delete(cluster.node(1))
    cluster.pending = {"mq-1"}
    cluster.apply(render(cluster.values | {"nodes": 3}))
    for index in (2, 3):
        pod = cluster.node(index)
        cluster.wait_for(lambda pod=pod: "cannot-join-yet" in pod.log and "waiting for all" in pod.log, "a warning")
        assert (pod.probe("livenessProbe"), pod.probe("readinessProbe")) == (True, False)
    assert incarnations(cluster) == {None}
    cluster.pending = set()
    cluster.reconcile()
    cluster.wait_until_ready()
    assert incarnations(cluster) == founded


@pytest.mark.campaign
def test_lost_volumes_are_replaced(cluster: Kubernetes, tmp_path: Path) -> None:
    """The only founder loses its volume too, and must not found the cluster again."""
    cluster.install(create_secrets(cluster, tmp_path / "files") | {"nodes": 1, "config": SMALL})
    cluster.wait_until_ready()
    founded = incarnations(cluster)
    with application(cluster, tmp_path / "files") as ask:
        ask("start")
        cluster.upgrade(nodes=3)
        assert ask("nodes") == pods(1, 2, 3)
        for index, ids in ((1, (4, 2, 3)), (3, (4, 2, 5)), (1, (6, 2, 5))):
            cluster.lose_volume(index)
            cluster.reconcile()
            cluster.wait_until_ready()
            assert ask("nodes") == pods(*ids)
        cluster.delete(*cluster.nodes, kill=True)
        cluster.reconcile()
        cluster.wait_until_ready()
        ask("check")
    assert incarnations(cluster) == founded


@pytest.mark.campaign
def test_a_founder_rejoins_and_a_majority_of_empty_volumes_waits(cluster: Kubernetes) -> None:
    cluster.install(INSECURE | {"nodes": 3})
    cluster.wait_until_ready()
    founded = cluster.incarnation(1)
    with application(cluster) as ask:
        ask("start")
        cluster.lose_volume(2)
        cluster.reconcile()
        cluster.wait_until_ready()
        assert ask("nodes") == pods(1, 2, 3)
        ask("check")
    cluster.lose_volume(2)
    cluster.lose_volume(3)
    cluster.reconcile()
    for pod in cluster.nodes[1:]:
        cluster.wait_for(lambda pod=pod: "rejoining" in pod.log or "waiting for all" in pod.log, "a decision")
        assert not pod.probe("readinessProbe")
    assert incarnations(cluster) <= {founded, None}


@pytest.mark.campaign
def test_an_unfinished_drain_deletes_no_pod_and_is_rolled_back(cluster: Kubernetes) -> None:
    cluster.install(INSECURE | {"nodes": 3})
    cluster.wait_until_ready()
    with application(cluster) as ask:
        ask("start")
        cluster.node(1).execute("cluster", "pause")
        with pytest.raises(JobFailedError, match="moves are paused"):
            cluster.upgrade(nodes=1, jobs={"timeout": "1s"})
        assert (len(cluster.nodes), ask("leaving")) == (3, [2, 3])
        cluster.run_hooks(cluster.manifests, "pre-rollback")
        cluster.run_hooks(cluster.manifests, "post-rollback")
        assert ask("nodes") == pods(1, 2, 3)
        ask("check")


@pytest.mark.campaign
@pytest.mark.integration("git-history")
def test_the_previous_release_is_upgraded_and_then_resized(cluster: Kubernetes, tmp_path: Path) -> None:
    old, files = unpack_release("0.11.0", tmp_path / "old", "src", "deploy/helm"), tmp_path / "files"
    hosts = [f"mq-{number}.{SERVICE}" for number in (1, 2, 3)]
    assert main(["cluster", "init", "--nodes", ",".join(hosts), "--dir", str(files)]) == 0
    secret = {
        f"node-{n}.{end}": files / host / f"node.{end}" for n, host in enumerate(hosts, 1) for end in ("crt", "key")
    }
    cluster.secrets["mq-tls"] = {
        key: path.read_text() for key, path in (secret | {"ca.crt": files / "ca/ca.crt"}).items()
    }
    cluster.images["corgi:0.11.0"] = old / "src"
    values = {"clusterId": json.loads((files / "ca/cluster.json").read_text())["cluster"], "config": SMALL}
    cluster.install(values | {"image": "corgi:0.11.0", "tls": {"secretName": "mq-tls"}}, old / "deploy/helm/corgi")
    cluster.wait_until_ready()
    with application(cluster, files, hosts[0]) as ask:
        ask("start")
        ask("user")
        cluster.upgrade(image="corgi")
        assert ask("kafka") == brokers(3)
        with pytest.raises(JobFailedError, match=r"admin\.secretName"):
            cluster.upgrade(nodes=1)
        cluster.upgrade(**create_secrets(cluster, files))
        for ids in ((1, 2, 3, 4), (1, 2), (1, 2, 5)):
            cluster.upgrade(nodes=len(ids))
            assert ask("nodes") == pods(*ids)
        cluster.delete(cluster.node(3))
        cluster.reconcile()
        cluster.wait_until_ready()
        ask("check")
    cluster.node(1).execute("topic", "list", "--cluster", f"{SERVICE}:7450")


def test_harmful_upgrades_change_no_pod(cluster: Kubernetes, tmp_path: Path) -> None:
    values = create_secrets(cluster, tmp_path / "files") | {"admin": {}, "nodes": 3, "jobs": {"timeout": "0.1s"}}
    cluster.install(values | {"config": SMALL})
    cluster.wait_until_ready()
    with pytest.raises(JobFailedError, match="CORGI_SUSPICION_MS"):
        cluster.upgrade(config=SMALL | {"suspicion_ms": 1})
    cluster.delete(cluster.node(1))
    with pytest.raises(JobFailedError, match="pod mq-1 has no address"):
        cluster.upgrade(config=SMALL | {"log_level": "debug"})
    assert [(pod.index, pod.starts) for pod in cluster.nodes] == [(2, 1), (3, 1)]
    changed = {"config": SMALL | {"log_level": "debug"}}
    for way in ({"nodes": 5}, changed | {"updateStrategy": "OnDelete"}, changed | {"jobs": {"skipChecks": True}}):
        cluster.run_hooks(render(cluster.values | way), "pre-upgrade")


@pytest.mark.campaign
def test_resizes_with_external_addresses(cluster: Kubernetes) -> None:
    """The external names do not resolve inside, and neither the hooks nor the joins may need them."""
    cluster.install(INSECURE | {"nodes": 1, "external": {"host": "mq-{pod}.invalid"}})
    cluster.wait_until_ready()
    with application(cluster, host=f"mq-1.{SERVICE}") as ask:
        for ids in ((1, 2, 3), (1,), (1, 4)):
            cluster.upgrade(nodes=len(ids))
            assert ask("nodes") == pods(*ids)
    expected = ["mq-1.invalid:7450", "mq-2.invalid:7450"]

    def advertised() -> list[str]:
        return [one["address"] for one in json.loads(cluster.node(1).execute("node", "list", "-o", "json"))]

    cluster.wait_for(lambda: advertised() == expected, "the external addresses")


@pytest.mark.campaign
def test_tls_is_turned_on_in_a_resized_cluster(cluster: Kubernetes, tmp_path: Path) -> None:
    cluster.install(INSECURE | {"nodes": 3})
    cluster.wait_until_ready()
    cluster.upgrade(nodes=2)
    cluster.upgrade(nodes=3)
    secure = create_secrets(cluster, tmp_path / "files", f"--cluster-id={CLUSTER_ID}", "--node-ids=1,2,4")
    config = SMALL | {"listen_without_authentication": "allow anyone to read and write"}
    with application(cluster) as ask:
        assert ask("nodes") == pods(1, 2, 4)
        ask("start")
        cluster.upgrade(**secure, insecure=False, config=config | {"tls_mode": "allow", "authentication": "off"})
        cluster.upgrade(config=config | {"tls_mode": "prefer", "authentication": "audit"})
        count = ask("check")
    cluster.upgrade(config=SMALL)
    cluster.upgrade(nodes=4)
    with application(cluster, tmp_path / "files", "mq-ready") as ask:
        assert ask("nodes") == pods(1, 2, 4, 5)
        assert ask("stored") == list(range(count))


@pytest.mark.campaign
def test_another_admin_name_founds_no_cluster(cluster: Kubernetes, tmp_path: Path) -> None:
    values = create_secrets(cluster, tmp_path / "files")
    cluster.install(values | {"nodes": 1, "config": SMALL, "admin": values["admin"] | {"name": "ops"}})
    cluster.wait_for(lambda: "set admin.name=admin" in cluster.node(1).log, "the refusal")
    assert incarnations(cluster) == {None}
    for name in ("admin", "ops"):
        cluster.upgrade(admin=values["admin"] | {"name": name})
        cluster.node(1).execute("user", "list")


def issue_certificates(cluster: Kubernetes, values: dict[str, Any], profile: Path) -> None:
    """Do what cert-manager's CA issuer does with the chart's Certificates, and write the administrator's profile."""
    authority = x.Authority.create("issuer")
    for (kind, _), manifest in render(values).items():
        if kind == "Certificate":
            spec, key = manifest["spec"], x.new_key()
            assert ("server auth" in spec["usages"], "client auth" in spec["usages"]) == ("dnsNames" in spec, True)
            signed = authority.sign(spec["commonName"], key.public_key(), spec.get("dnsNames", ()), timedelta(days=90))
            pair = {"tls.crt": x.certificate_text(signed), "tls.key": x.key_text(key)}
            cluster.secrets[spec["secretName"]] = pair | {"ca.crt": x.certificate_text(authority.certificate)}
    profile.mkdir(parents=True, exist_ok=True)
    settings = 'servers = "mq:7450"\nca = "ca.crt"\ncert = "tls.crt"\nkey = "tls.key"\n'
    for name, text in (cluster.secrets["mq-admin"] | {"profile.toml": settings}).items():
        (profile / name).write_text(text)


@pytest.mark.campaign
@pytest.mark.integration("ipv6")
def test_gateway_backup_and_restore_with_cert_manager_on_ipv6(tmp_path: Path) -> None:
    store = {"location": "/backups/mq", "claimName": "backups"}
    values = {"nodes": 1, "ipv6": True, "clusterId": CLUSTER_ID, "tls": {"issuerRef": {"name": "ca"}}, "config": SMALL}
    gateway = {"enabled": True, "ingress": {"enabled": True, "host": "mq.example.com", "path": "/corgi"}}
    backup = store | {"schedule": "@daily", "keep": 1, "extraArgs": ["--max-pause", 2000]}
    with contextlib.closing(Kubernetes(tmp_path / "cluster", ipv6=True)) as cluster:
        issue_certificates(cluster, values, tmp_path / "files/admin")
        cluster.install(values | {"gateway": gateway, "backup": backup})
        cluster.wait_until_ready()
        with application(cluster, tmp_path / "files", SERVICE) as ask:
            ask("start")
            login = "Basic " + base64.b64encode(f"billing:{ask('user')}".encode()).decode()
            assert ask("kafka") == brokers(1)
            count = ask("check")
        post, path = cluster.pods["mq-gateway-0"].request, "/corgi/v1/topics/invoices/messages"
        assert post("POST", 7480, path, body=b"x", Host="mq.example.com", Authorization=login)[0] // 100 == 2
        assert post("POST", 7480, path, body=b"x", Host="mq.example.com")[0] == 401
        headers = {"Host": "mq.example.com", "Authorization": login, "Content-Type": "application/json"}
        assert post("POST", 7480, "/corgi/v1/tokens", body=b'{"sqs": true}', **headers)[0] == 201
        log = cluster.run_job(cluster.manifests["CronJob", "mq-backup"])
        assert "deleted 0 backups" in log

        cluster.delete(*cluster.pods.values())
        shutil.rmtree(cluster.claim("data-mq-1"))
        backup_id = next(line for line in log.splitlines() if " " not in line)
        values |= {"clusterId": "d1" * 16, "restore": store | {"id": backup_id}}
        issue_certificates(cluster, values, tmp_path / "files/admin")
        cluster.install(values)
        cluster.wait_until_ready()
        with application(cluster, tmp_path / "files", SERVICE) as ask:
            assert ask("stored") == list(range(count))


@pytest.mark.campaign
def test_a_restored_cluster_grows(cluster: Kubernetes) -> None:
    """A new pod restores the backup too, and must discard it."""
    store = {"location": "/backups", "claimName": "backups"}
    backup = store | {"schedule": "@daily", "keep": 1, "extraArgs": ["--max-pause=2000"]}
    cluster.install(INSECURE | {"nodes": 1, "backup": backup})
    cluster.wait_until_ready()
    with application(cluster) as ask:
        ask("start")
        cluster.run_job(cluster.manifests["CronJob", "mq-backup"])
        count = ask("check")
    log = cluster.run_job(cluster.manifests["CronJob", "mq-backup"])
    assert "deleted 1 backup" in log
    cluster.lose_volume(1)
    restore = store | {"id": next(line for line in log.splitlines() if " " not in line)}
    cluster.install(INSECURE | {"nodes": 3, "clusterId": "d1" * 16, "restore": restore})
    cluster.wait_until_ready()
    cluster.upgrade(nodes=4)
    with application(cluster) as ask:
        assert ask("nodes") == pods(1, 2, 3, 4)
        assert ask("stored") == list(range(count))
    assert len(incarnations(cluster)) == 1


@pytest.mark.campaign
def test_the_gateway_serves_https(cluster: Kubernetes, tmp_path: Path) -> None:
    create_secrets(cluster, tmp_path / "files")
    gateway = {"enabled": True, "allowAnonymous": True, "tls": {"secretName": "mq-tls"}}
    cluster.install(INSECURE | {"nodes": 1, "gateway": gateway})
    cluster.wait_until_ready()
    request = cluster.pods["mq-gateway-0"].request
    assert request("GET", 7480, "/v1/topics", tls=True, Host="mq-gateway.prod:7480")[0] == 200
    cluster.delete(*cluster.pods.values())
