"""Renewing the Secrets, and turning TLS on."""

import dataclasses
import secrets
import socket
import ssl

import pytest
import yaml

import corgi
from real_kubernetes import guide
from real_kubernetes.chart_release import QUICK, Release
from real_kubernetes.traffic import PARTITIONS, TOPIC
from waiting import PATIENCE_S, eventually_sync


def served_certificate(release: Release, pod: str) -> bytes:
    context = ssl.create_default_context(cafile=release.folder / "admin/ca.crt")
    host = f"{pod}.mq.{release.shell.namespace}.svc.cluster.local"
    with (
        socket.create_connection((host, 7450), PATIENCE_S) as connection,
        context.wrap_socket(connection, server_hostname=host) as secured,
    ):
        return secured.getpeercert(binary_form=True)


def test_renew_secrets_without_a_restart(release: Release) -> None:
    release.install(**QUICK)
    pods = release.pod_ids()
    old = served_certificate(release, "mq-1")
    with release.traffic():
        release.shell.run(guide.block("Renew the Secrets"))
        eventually_sync(lambda: all(served_certificate(release, pod) != old for pod in pods))
        release.upgrade()  # the hooks log in with the administrator's new certificate
    assert release.pod_ids() == pods


def test_turn_tls_on(release: Release) -> None:
    shell = release.shell
    cluster = secrets.token_hex(16)
    ours = QUICK | {"image": shell.image, "clusterId": cluster}
    (shell.home / "insecure.yaml").write_text(yaml.safe_dump(ours | {"insecure": True}))
    shell.run("helm install mq deploy/helm/corgi --namespace prod --values ~/insecure.yaml --wait")
    secured = release.access()
    plain = dataclasses.replace(secured, ca_file=None)
    with corgi.connect_sync(plain.servers, connect_timeout=PATIENCE_S) as mq:
        mq.topics.create(TOPIC, partitions=PARTITIONS)

    shell.run(guide.block("Turn TLS on").replace("CLUSTER_ID", cluster))
    shell.run("\n".join(line for line in guide.block("Install").splitlines() if "create secret" in line))
    anyone = {"listen_without_authentication": guide.inline("Turn TLS on", "allow anyone")}
    release.report("without TLS:")
    with release.traffic(plain) as before:
        release.upgrade(**ours, config=anyone | {"tls_mode": "allow", "authentication": "off"})
        release.upgrade(config=anyone | {"tls_mode": "prefer", "authentication": "audit"})
    release.add_application()
    release.report("with TLS, while the Kafka port changes to SASL:")
    with release.traffic(dataclasses.replace(secured, kafka_servers="")):
        release.upgrade(config={})
    release.report("afterwards:")
    with release.traffic(secured):
        pass
    before.check_stored(secured)
    with pytest.raises(corgi.CorgiError) as refusal, corgi.connect_sync(plain.servers, connect_timeout=PATIENCE_S):
        pass
    assert refusal.value.code == "tls-required"
