"""The chart's values for external clients, security contexts, labels, placement, volumes and monitoring."""

import contextlib
import json
import shutil

import pytest
from chart_support import CHART, CLUSTER_ID, SERVICE, api_server, chart_with_only, node_environment, render, templates

from corgi.server.config import load

pytestmark = [pytest.mark.long, pytest.mark.integration("helm")]

SECURE = {"clusterId": CLUSTER_ID, "tls": {"secretName": "tls"}, "admin": {"secretName": "admin"}}
ISSUED = {"clusterId": CLUSTER_ID, "tls": {"issuerRef": {"name": "ca"}}}
EVERY_POD = SECURE | {
    "gateway": {"enabled": True, "behindProxy": True},
    "backup": {"schedule": "@daily", "location": "s3://b/p"},
    "restore": {"location": "s3://b/p", "id": "1"},
}
EXTERNAL = {"host": "mq-{pod}.example.com"}


def containers(template):
    return [*template["spec"].get("initContainers", ()), *template["spec"]["containers"]]


def test_ready_service_omits_starting_pods():
    manifests = render(ISSUED)
    everyone, ready = (manifests["Service", name]["spec"] for name in ("mq", "mq-ready"))
    assert (everyone["publishNotReadyAddresses"], "publishNotReadyAddresses" in ready) == (True, False)
    assert (ready["clusterIP"], ready["selector"]) == ("None", everyone["selector"])
    assert "mq-ready.prod" in manifests["Certificate", "mq"]["spec"]["dnsNames"]


@pytest.mark.parametrize(
    ("external", "native", "kafka"),
    [
        (EXTERNAL, ("mq-2.example.com", 7450), ("mq-2.example.com", 9092)),
        (EXTERNAL | {"sdk": False}, None, ("mq-2.example.com", 9092)),
        (EXTERNAL | {"kafka": False}, ("mq-2.example.com", 7450), None),
        (
            {"host": "192.0.2.1", "type": "NodePort", "port": 30000, "kafkaPort": 31000, "portStep": 10},
            ("192.0.2.1", 30010),
            ("192.0.2.1", 31010),
        ),
    ],
)
def test_external_service_leads_to_the_advertised_listener(external, native, kafka):
    manifests = render(ISSUED | {"external": external})
    config, warnings = load(None, node_environment(manifests))
    internal = f"mq-2.{SERVICE}"
    assert (config.everyone[1].peer_address, warnings) == ((internal, 7450), [])
    assert config.everyone[1].client_address == (native or (internal, 7450))
    assert config.kafka_advertised["default"][2] == (internal, 9092)
    assert config.kafka_advertised.get("external", {}).get(2) == kafka

    service = manifests["Service", "mq-2-external"]["spec"]
    expected = {native[1]: config.listen_address.port} if native else {}
    expected |= {kafka[1]: config.kafka_listeners["external"].port} if kafka else {}
    assert {one.get("nodePort", one["port"]): one["targetPort"] for one in service["ports"]} == expected
    assert service["selector"]["statefulset.kubernetes.io/pod-name"] == "mq-2"
    certificate = manifests["Certificate", "mq"]["spec"]
    assert (native or kafka)[0] in [*certificate["dnsNames"], *certificate.get("ipAddresses", ())]


def test_only_a_changed_external_address_restarts_pods():
    def rendered(nodes, **changes):
        return render(ISSUED | {"nodes": nodes, "external": EXTERNAL | {"annotations": {"dns": "{pod}"}} | changes})

    before, grown, moved = rendered(3), rendered(5), rendered(3, port=443)
    assert templates(before)["mq"] == templates(grown)["mq"] != templates(moved)["mq"]
    assert before["Certificate", "mq"] == grown["Certificate", "mq"]
    assert grown["Service", "mq-5-external"]["metadata"]["annotations"] == {"dns": "5"}


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"external": {"host": "mq.example.com"}}, "its own address"),
        ({"external": EXTERNAL | {"sdk": False}, "kafka": {"enabled": False}}, "needs external.sdk"),
        ({"external": EXTERNAL, "config": {"members": "1=a.example:7450"}}, "config.members"),
        ({"external": EXTERNAL | {"type": "NodePort"}}, "30000 to 32767, not"),
        ({"external": EXTERNAL | {"type": "NodePort", "port": 30000, "kafkaPort": 31000}}, "used twice"),
        (
            {"external": {"host": "mq.example.com", "port": 9000, "kafkaPort": 9001, "portStep": 1}},
            "9001 would be used",
        ),
        ({"external": EXTERNAL | {"port": 65535, "portStep": 1}}, "port 65536"),
        ({"serviceMonitor": {"enabled": True}}, "tokenSecretName"),
        ({"labels": {"version": 1}}, "version"),
    ],
)
def test_incomplete_values_are_refused(values, message):
    with pytest.raises(AssertionError, match=message):
        render(SECURE | values)


def test_security_contexts_replace_the_defaults():
    for_pods, for_containers = {"runAsNonRoot": True}, {"allowPrivilegeEscalation": False}
    manifests = render(EVERY_POD | {"podSecurityContext": for_pods, "securityContext": for_containers})
    assert len(templates(manifests)) == 5
    for template in templates(manifests).values():
        assert template["spec"]["securityContext"] == for_pods
        assert all(one["securityContext"] == for_containers for one in containers(template))


def test_labels_reach_everything_but_selectors():
    values = EVERY_POD | {"external": EXTERNAL, "networkPolicy": {"enabled": True}}
    labels = {"team": "a", "app.kubernetes.io/name": "other"}
    plain, labelled = render(values), render(values | {"labels": labels, "podLabels": {"tier": "data"}})
    for key, manifest in labelled.items():
        assert manifest["metadata"]["labels"] == plain[key]["metadata"]["labels"] | {"team": "a"}, key
        for field in ("selector", "podSelector", "volumeClaimTemplates"):
            assert manifest.get("spec", {}).get(field) == plain[key].get("spec", {}).get(field)
    for name, template in templates(labelled).items():
        own = {"tier": "data"} if name == "mq" else {}
        assert template["metadata"]["labels"] == templates(plain)[name]["metadata"]["labels"] | {"team": "a"} | own


def test_affinity_keeps_the_machines_separate():
    required, term = "requiredDuringSchedulingIgnoredDuringExecution", {"topologyKey": "rack"}
    pool = {required: {"nodeSelectorTerms": [{"matchExpressions": [{"key": "pool", "operator": "Exists"}]}]}}
    pods = templates(render(EVERY_POD | {"affinity": {"nodeAffinity": pool, "podAntiAffinity": {required: [term]}}}))
    affinity = pods["mq"]["spec"]["affinity"]
    assert [one["topologyKey"] for one in affinity["podAntiAffinity"][required]] == ["rack", "kubernetes.io/hostname"]
    assert affinity["nodeAffinity"] == pool
    assert pods["mq-before-upgrade"]["spec"]["affinity"] == {"nodeAffinity": pool}
    assert "affinity" not in pods["mq-gateway"]["spec"]


def test_extra_volumes_reach_their_pods():
    def extras(**volumes):
        mounts = [{"name": name, "mountPath": f"/{name}"} for name in volumes]
        return {"extraVolumes": [{"name": name} | one for name, one in volumes.items()], "extraVolumeMounts": mounts}

    nodes = extras(xfile={"secret": {"secretName": "s"}}, xclaim={"persistentVolumeClaim": {"claimName": "c"}})
    gateway = EVERY_POD["gateway"] | extras(xgateway={"emptyDir": {}})
    pods = templates(render(EVERY_POD | nodes | {"gateway": gateway, "jobs": extras(xjob={"emptyDir": {}})}))
    expected = {
        "mq": {"xfile", "xclaim"},
        "mq-gateway": {"xgateway"},
        "mq-before-upgrade": {"xjob", "xfile"},
        "mq-after-upgrade": {"xjob"},
        "mq-backup": {"xjob"},
    }
    for name, template in pods.items():
        for listed in (template["spec"]["volumes"], *(one["volumeMounts"] for one in containers(template))):
            assert {one["name"] for one in listed if one["name"].startswith("x")} == expected[name]
    assert "optional" not in json.dumps([one for one in pods["mq"]["spec"]["volumes"] if one["name"] == "xfile"])


def test_network_policy_admits_the_releases_pods():
    clients = [{"namespaceSelector": {"matchLabels": {"team": "shop"}}}]
    manifests = render(EVERY_POD | {"external": EXTERNAL, "networkPolicy": {"enabled": True, "clients": clients}})
    own, *others = manifests["NetworkPolicy", "mq"]["spec"]["ingress"]
    [names] = own["from"][0]["podSelector"]["matchExpressions"]
    assert set(names["values"]) == {one["metadata"]["labels"][names["key"]] for one in templates(manifests).values()}
    assert [(rule.get("from"), {one["port"] for one in rule["ports"]}) for rule in others] == [
        (clients, {7450, 9092}),
        ([{"podSelector": {}}], {9450}),
        (None, {7450, 19092}),
    ]


def test_service_monitor_scrapes_each_node_once():
    monitor = {"enabled": True, "tokenSecretName": "token", "labels": {"release": "prometheus"}}
    manifests = render(EVERY_POD | {"external": EXTERNAL, "serviceMonitor": monitor})
    found = manifests["ServiceMonitor", "mq"]
    selector, [endpoint] = found["spec"]["selector"]["matchLabels"], found["spec"]["endpoints"]
    services = {name: one["metadata"]["labels"] for (kind, name), one in manifests.items() if kind == "Service"}
    assert [name for name, labels in services.items() if selector.items() <= labels.items()] == ["mq"]
    assert (endpoint["scheme"], endpoint["tlsConfig"]["serverName"]) == ("https", SERVICE)
    assert endpoint["authorization"]["credentials"] == {"name": "token", "key": "token"}
    assert found["metadata"]["labels"]["release"] == "prometheus"


@pytest.mark.parametrize(
    ("changes", "status", "refusal"),
    [
        ({"nodes": 5, "config": {"groups": 8, "memory_groups": 0}}, {}, ""),
        ({"admin": {"name": "ops"}}, {}, "corgi user add ops --admin"),
        ({"admin": {"name": "ops"}, "jobs": {"skipChecks": True}}, {}, ""),
        ({"clusterId": "d1" * 16}, {}, "clusterId cannot change"),
        ({"config": {"groups": 4}}, {}, "config.groups cannot change from 8 to 4"),
        ({"config": {"groups": 4}}, {"readyReplicas": 0}, ""),
        ({"config": {"groups": 4}}, {"updateRevision": "failed"}, ""),
    ],
)
def test_values_that_the_volumes_hold_cannot_change(tmp_path, changes, status, refusal):
    existing = render(ISSUED)["StatefulSet", "mq"]
    existing["status"] = {"readyReplicas": 2, "currentRevision": "a", "updateRevision": "a"} | status
    chart = chart_with_only("identity-check.yaml", tmp_path)
    outcome = pytest.raises(AssertionError, match=refusal) if refusal else contextlib.nullcontext()
    with api_server(tmp_path, stateful_set=existing) as kubeconfig, outcome:
        assert render(ISSUED | changes, chart, kubeconfig) == {}


@pytest.mark.parametrize(("values", "warm_up_ms"), [({}, 35_000), ({"dnsCacheSeconds": 0}, 0)])
def test_warm_up_outlasts_the_dns_cache_with_reused_values(tmp_path, values, warm_up_ms):
    chart = shutil.copytree(CHART, tmp_path / "chart")
    (chart / "values.yaml").write_text((CHART / "values.yaml").read_text().replace("dnsCacheSeconds:", "#"))
    assert load(None, node_environment(render(SECURE | values, chart)))[0].warm_up_ms == warm_up_ms
