"""Clients outside Kubernetes, with a proxy in place of the load balancers.

These clients could reach the pods directly, so the scenario checks which addresses they are given.
"""

from real_kubernetes import guide
from real_kubernetes.chart_release import QUICK, Release
from real_kubernetes.tcp_proxy import tcp_proxy
from real_kubernetes.traffic import Access
from waiting import PATIENCE_S, eventually_sync

SECTION = "Serve clients outside Kubernetes"
EXTERNAL = guide.values(SECTION)["external"]


def hosts(count: int) -> list[str]:
    return [EXTERNAL["host"].format(pod=number) for number in range(1, count + 1)]


def addresses(count: int, port: int) -> list[str]:
    return [f"{host}:{port}" for host in hosts(count)]


def kafka_brokers(access: Access) -> list[str]:
    brokers = access.producer().list_topics(timeout=PATIENCE_S).brokers
    return sorted(f"{broker.host}:{broker.port}" for broker in brokers.values())


def add_names_to_certificate(release: Release) -> None:
    init = guide.block("Install").splitlines()[0]
    release.shell.run(f"{init} --add-hosts {guide.inline(SECTION, '--extra-host')}")
    [replace] = [line for line in guide.block("Renew the Secrets").splitlines() if "mq-tls" in line]
    release.shell.run(replace)


def test_external_clients_reach_each_pod(release: Release) -> None:
    release.install(**QUICK)
    inside = release.access()
    outside = Access(",".join(addresses(3, 7450)), ",".join(addresses(3, 9092)), inside.ca_file)
    with tcp_proxy(release.shell) as used:
        release.report("inside, while the addresses are added:")
        with release.traffic(inside):
            add_names_to_certificate(release)
            release.upgrade(guide.inline(SECTION, "OnDelete"), external=EXTERNAL | {"type": "ClusterIP"})
            release.upgrade()
        release.report("outside, while the cluster grows:")
        with release.traffic(outside):
            release.upgrade(nodes=4)
            eventually_sync(lambda: kafka_brokers(outside) == addresses(4, 9092), lambda: kafka_brokers(outside))
            with release.administrator() as mq:
                assert sorted(node.address for node in mq.nodes.list()) == addresses(4, 7450)
        assert used >= {(host, port) for host in hosts(3) for port in (7450, 9092)}
    assert all(".svc.cluster.local:" in broker for broker in kafka_brokers(inside))
