"""The manifests that the Helm chart renders."""

import contextlib
import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from chart_support import (
    CHART,
    CLUSTER_ID,
    ROOT,
    SERVICE,
    Manifests,
    api_server,
    chart_with_only,
    node_environment,
    render,
    templates,
    tool,
    unpack_release,
)

from corgi.gateway.sqs.keys import read_keys
from corgi.server.config import load

pytestmark = [pytest.mark.long, pytest.mark.integration("helm")]

SECURE: dict[str, Any] = {"clusterId": CLUSTER_ID, "tls": {"secretName": "tls"}}
INSECURE: dict[str, Any] = {"clusterId": CLUSTER_ID, "insecure": True}
GATEWAY = {"enabled": True, "behindProxy": True}
PLACEMENT = {
    "nodeSelector": {"pool": "a"},
    "tolerations": [{"key": "dedicated", "operator": "Exists"}],
    "topologySpreadConstraints": [{"topologyKey": "topology.kubernetes.io/zone", "maxSkew": 2}],
    "podAnnotations": {"team": "a"},
    "priorityClassName": "high",
}


def guide_values() -> Iterator[dict[str, Any]]:
    text = (ROOT / "docs/guides/operations/kubernetes.md").read_text()
    return map(yaml.safe_load, re.findall(r"```yaml\n(.*?)```", text, re.DOTALL))


def full_values() -> dict[str, Any]:
    values = {"clusterId": CLUSTER_ID, "tls": {"issuerRef": {"name": "ca"}}}
    for block in guide_values():
        values |= block
    return values | PLACEMENT | {"gateway": values["gateway"] | PLACEMENT, "jobs": PLACEMENT}


@pytest.fixture(scope="module")
def full() -> Manifests:
    return render(full_values() | {"annotations": {"a": "b"}, "service": {"annotations": {"c": "d"}}})


def test_lint_passes(tmp_path: Path) -> None:
    (tmp_path / "values.json").write_text(json.dumps(full_values()))
    tool("helm", "lint", "--strict", CHART, "--kube-version=1.31.0", "--values", tmp_path / "values.json")


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"clusterId": CLUSTER_ID}, "tls.secretName"),
        ({"insecure": True}, "clusterId"),
        (SECURE | {"nodes": 10}, "1 to 9"),
        (SECURE | {"gateway": {"enabled": True}}, "the gateway needs TLS"),
        (SECURE | {"gateway": {"enabled": True, "ingress": {"enabled": True}}}, "ingress.host"),
        (SECURE | {"backup": {"schedule": "@daily", "location": "s3://b/p"}}, "admin.secretName"),
        (INSECURE | {"backup": {"schedule": "@daily", "location": "/backups"}}, "claimName"),
        (INSECURE | {"restore": {"location": "s3://b/p"}}, "restore.id"),
        (INSECURE | {"objectStore": {"location": "/objects"}}, "objectStore.claimName"),
        (INSECURE | {"objectStore": {"location": "/var/lib/corgi", "claimName": "shared"}}, "below /objects"),
        (INSECURE | {"objectStore": {"endpoint": "minio:9000"}}, "endpoint"),
        (INSECURE | {"storage": {"size": "50GB"}}, "size"),
        (SECURE | {"insecure": "false"}, "insecure"),
        (INSECURE | {"node": 5}, "did you mean nodes"),
        (INSECURE | {"bakcup": {"schedule": "@daily"}}, "did you mean backup"),
        (INSECURE | {"network_policy": {"enabled": True}}, "did you mean networkPolicy"),
        (INSECURE | {"storage": {"classname": "fast"}}, "did you mean storage.className"),
        (INSECURE | {"storage": {"sise": "1Gi"}}, "did you mean storage.size"),
        (INSECURE | {"gateway": {"ingress": {"hosts": ["a"]}}}, "did you mean gateway.ingress.host"),
    ],
)
def test_incomplete_or_invalid_values_are_refused(values: dict[str, Any], message: str) -> None:
    with pytest.raises(AssertionError, match=message):
        render(values)


@pytest.mark.parametrize(
    ("values", "ports"),
    [
        (SECURE, {"default": 9092}),
        (SECURE | {"kafka": {"enabled": False}}, {}),
        (SECURE | {"ipv6": True, "kafka": {"port": 9093}}, {"default": 9093}),
        (
            INSECURE | {"config": {"kafka_listen": "a=0.0.0.0:9092, b=[::]:9094", "log_format": "text"}},
            {"a": 9092, "b": 9094},
        ),
    ],
)
def test_every_pod_advertises_its_kafka_listeners(values: dict[str, Any], ports: dict[str, int]) -> None:
    manifests = render(values)
    config, warnings = load(None, node_environment(manifests))
    expected = {name: {n: (f"mq-{n}.{SERVICE}", port) for n in (1, 2, 3)} for name, port in ports.items()}
    assert (config.kafka_advertised, warnings) == (expected, [])
    assert {one["port"] for one in manifests["Service", "mq"]["spec"]["ports"]} == {7450, 9450, *ports.values()}


def notes(values: dict[str, Any], folder: Path) -> str:
    """Return the text that an installation prints. ``helm template`` omits it, so a ConfigMap includes it."""
    chart = chart_with_only("", folder)
    text = '{{ include (print .Template.BasePath "/NOTES.txt") . | quote }}'
    manifest = f"apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: notes\ndata:\n  text: {text}\n"
    (chart / "templates/notes.yaml").write_text(manifest)
    return str(render(values, chart)["ConfigMap", "notes"]["data"]["text"])


def test_unknown_values_are_ignored_with_a_warning(tmp_path: Path) -> None:
    unknown = {"team": "a", "storage": {"tier": "fast"}, "gateway": {"ingress": {"owner": "b"}}}
    assert render(INSECURE | unknown) == render(INSECURE)
    warning, *names = notes(INSECURE | unknown, tmp_path / "unknown").strip().splitlines()
    assert warning.startswith("WARNING")
    assert [name.strip() for name in names] == ["gateway.ingress.owner", "storage.tier", "team"]
    assert not notes(full_values(), tmp_path / "known").strip()


def test_schema_and_warning_know_every_value() -> None:
    schema = json.loads((CHART / "values.schema.json").read_text())
    names = {}

    def collect(rule: dict[str, Any], prefix: str) -> None:
        if "$ref" in rule:
            rule = schema["definitions"][rule["$ref"].rpartition("/")[2]]
        for name, inner in rule.get("properties", {}).items():
            names.setdefault(prefix, []).append(name)
            collect(inner, f"{prefix}{name}.")

    def check(values: dict[str, Any], rule: dict[str, Any]) -> None:
        for name, value in values.items():
            if isinstance(value, dict) and value and name != "resources":
                check(value, rule["properties"][name])
        assert rule["properties"].keys() ^ values.keys() <= {"global", "enabled"}

    collect(schema, "")
    assert yaml.safe_load((CHART / "value-names.yaml").read_text()) == names
    check(yaml.safe_load((CHART / "values.yaml").read_text()), schema)
    assert render(INSECURE | {"global": {"team": "a"}, "enabled": True, "nodes": "3", "nodeSelector": None})


@pytest.mark.parametrize(
    ("stored", "storage", "refusal"),
    [
        (None, {"size": "50Gi"}, ""),
        ("20Gi", {}, ""),
        ("1Ti", {"size": "1024Gi"}, ""),
        ("1536Mi", {"size": "1.5Gi"}, ""),
        ("20G", {"size": 20_000_000_000}, ""),
        ("1181116006400m", {"size": "1.1Gi"}, ""),
        ("20Gi", {"size": "50Gi"}, "from 20Gi to 50Gi.*--namespace prod delete statefulset mq --cascade=orphan"),
        ("20Gi", {"size": "20G"}, "from 20Gi to 20G"),
        ("20Gi", {"className": "fast"}, 'className cannot change from "" to "fast"'),
    ],
)
def test_changed_storage_is_refused_before_anything_is_applied(
    tmp_path: Path, stored: str | None, storage: dict[str, Any], refusal: str
) -> None:
    existing = None
    if stored is not None:
        existing = render(INSECURE)["StatefulSet", "mq"]
        existing["spec"]["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"] = stored
    chart = chart_with_only("storage-check.yaml", tmp_path)
    outcome = pytest.raises(AssertionError, match=refusal) if refusal else contextlib.nullcontext()
    with api_server(tmp_path, stateful_set=existing) as kubeconfig, outcome:
        assert render(INSECURE | {"storage": storage}, chart, kubeconfig) == {}


def test_object_store_reaches_only_the_nodes_and_their_check() -> None:
    store = {"location": "s3://b/p", "endpoint": "http://s3:9000", "region": "eu-west-1", "secretName": "s3-keys"}
    manifests = render(full_values() | {"objectStore": store})
    environment, pods = node_environment(manifests), templates(manifests)
    config, warnings = load(None, environment)
    assert (config.object_store, warnings) == ("s3://b/p", [])
    assert (environment["AWS_ENDPOINT_URL"], environment["AWS_REGION"]) == ("http://s3:9000", "eu-west-1")
    assert pods["mq"]["spec"]["containers"][0]["envFrom"] == [{"secretRef": {"name": "s3-keys"}}]
    assert [name for name, pod in pods.items() if "s3-keys" in json.dumps(pod)] == ["mq", "mq-before-upgrade"]


def test_object_store_can_be_a_shared_volume() -> None:
    manifests = render(INSECURE | {"objectStore": {"location": "/objects/mq", "claimName": "shared"}})
    spec = templates(manifests)["mq"]["spec"]
    assert node_environment(manifests)["CORGI_OBJECT_STORE"] == "/objects/mq"
    assert {"name": "objects", "mountPath": "/objects"} in spec["containers"][0]["volumeMounts"]
    assert spec["volumes"] == [{"name": "objects", "persistentVolumeClaim": {"claimName": "shared"}}]


@pytest.mark.parametrize(
    ("account", "name", "created"),
    [({}, None, False), ({"name": "own"}, "own", False), ({"annotations": {"role": "corgi"}}, "mq", True)],
)
def test_nodes_and_backups_use_the_service_account(account: dict[str, Any], name: str | None, created: bool) -> None:
    manifests = render(full_values() | {"serviceAccount": account})
    used = {pod: one["spec"].get("serviceAccountName") for pod, one in templates(manifests).items()}
    assert (used.pop("mq"), used.pop("mq-backup"), set(used.values())) == (name, name, {None})
    accounts = {key[1]: one["metadata"]["annotations"] for key, one in manifests.items() if key[0] == "ServiceAccount"}
    assert accounts == ({name: account["annotations"]} if created else {})


def test_only_the_nodes_match_their_selectors(full: Manifests) -> None:
    budget = full["PodDisruptionBudget", "mq"]["spec"]["selector"]["matchLabels"]
    selectors = {"mq": budget, "mq-gateway": full["Service", "mq-gateway"]["spec"]["selector"]}
    assert full["Service", "mq"]["spec"]["selector"] == budget
    for owner, selector in selectors.items():
        labels = {name: one["metadata"]["labels"] for name, one in templates(full).items()}
        assert [name for name, own in labels.items() if selector.items() <= own.items()] == [owner]


def test_every_pod_is_placed_and_unprivileged(full: Manifests) -> None:
    assert templates(full).keys() == {"mq", "mq-gateway", "mq-backup", "mq-before-upgrade", "mq-after-upgrade"}
    for template in templates(full).values():
        spec, selector = template["spec"], {"matchLabels": template["metadata"]["labels"]}
        assert all(spec[key] == PLACEMENT[key] for key in ("nodeSelector", "tolerations", "priorityClassName"))
        assert template["metadata"]["annotations"].items() >= PLACEMENT["podAnnotations"].items()
        [spread] = spec["topologySpreadConstraints"]
        assert (spread["maxSkew"], spread["whenUnsatisfiable"], spread["labelSelector"]) == (
            2,
            "DoNotSchedule",
            selector,
        )
        assert (spec["securityContext"]["runAsNonRoot"], spec["automountServiceAccountToken"]) == (True, False)
        for container in [*spec.get("initContainers", ()), *spec["containers"]]:
            assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}
    assert full["StatefulSet", "mq"]["metadata"]["annotations"] == {"a": "b"}
    assert full["Service", "mq"]["metadata"]["annotations"] == {"c": "d"}


def test_jobs_follow_the_nodes_by_default() -> None:
    spec = templates(render(INSECURE | PLACEMENT))["mq-before-upgrade"]["spec"]
    assert (spec["nodeSelector"], spec["tolerations"]) == (PLACEMENT["nodeSelector"], PLACEMENT["tolerations"])


def test_keys_reach_only_the_pods_that_need_them(full: Manifests) -> None:
    def whole_secrets(template: dict[str, Any]) -> set[str]:
        secrets = [one["secret"] for one in template["spec"]["volumes"]]
        assert all(one["items"] == [{"key": "ca.crt", "path": "ca.crt"}] for one in secrets if "items" in one)
        return {one["secretName"] for one in secrets if "items" not in one}

    found = {name: whole_secrets(template) for name, template in templates(full).items()}
    assert (found.pop("mq"), found.pop("mq-gateway")) == ({"mq-tls", "mq-admin"}, {"mq-gateway-keys"})
    assert all(secrets == {"mq-admin"} for secrets in found.values())
    checking = templates(render(SECURE))["mq-before-upgrade"]
    assert whole_secrets(checking) == {"tls"}, "without cert-manager, the first hook checks the nodes' certificate"


def test_the_chart_creates_a_gateway_key(full: Manifests, tmp_path: Path) -> None:
    spec = templates(full)["mq-gateway"]["spec"]
    [container], secret = spec["containers"], full["Secret", "mq-gateway-keys"]
    [volume] = [one["name"] for one in spec["volumes"] if one["secret"]["secretName"] == "mq-gateway-keys"]
    [folder] = [one["mountPath"] for one in container["volumeMounts"] if one["name"] == volume]
    [(name, content)] = secret["stringData"].items()
    assert f"--gateway-keys={folder}/{name}" in container["args"]
    (tmp_path / name).write_text(content)
    assert len(read_keys(tmp_path / name)) == 1
    assert render(full_values())["Secret", "mq-gateway-keys"]["stringData"] != secret["stringData"]


@pytest.mark.parametrize("exists", [False, True])
def test_an_existing_gateway_key_is_never_replaced(tmp_path: Path, exists: bool) -> None:
    secrets = ["mq-gateway-keys"] if exists else []
    chart = chart_with_only("gateway-keys.yaml", tmp_path)
    with api_server(tmp_path, secrets) as kubeconfig:
        manifests = render(SECURE | {"gateway": GATEWAY}, chart, kubeconfig)
    assert list(manifests) == ([] if exists else [("Secret", "mq-gateway-keys")])


@pytest.mark.parametrize(
    ("values", "mounted"),
    [(SECURE | {"gateway": GATEWAY | {"keysSecretName": "own"}}, True), (INSECURE | {"gateway": GATEWAY}, False)],
)
def test_no_gateway_key_is_created_needlessly(values: dict[str, Any], mounted: bool) -> None:
    manifests = render(values)
    assert "Secret" not in {kind for kind, _ in (*manifests, *render(SECURE))}
    template = json.dumps(templates(manifests)["mq-gateway"])
    assert ('"secretName": "own"' in template, "--gateway-keys" in template) == (mounted, mounted)


@pytest.mark.parametrize("encrypted", [False, True])
def test_encrypted_storage_is_declared_to_the_gateway(encrypted: bool) -> None:
    manifests = render(SECURE | {"gateway": GATEWAY, "storage": {"encrypted": encrypted}})
    assert ("--encrypted-disks" in templates(manifests)["mq-gateway"]["spec"]["containers"][0]["args"]) == encrypted


def test_the_ingress_leads_to_the_gateway(full: Manifests) -> None:
    ingress = full["Ingress", "mq-gateway"]["spec"]
    [rule], [port] = ingress["rules"], full["Service", "mq-gateway"]["spec"]["ports"]
    [path], [container] = rule["http"]["paths"], templates(full)["mq-gateway"]["spec"]["containers"]
    assert path["backend"]["service"] == {"name": "mq-gateway", "port": {"number": port["port"]}}
    assert container["ports"][0]["containerPort"] == port["port"]
    assert {f"--allow-host={rule['host']}", f"--root-path={path['path']}"} <= set(container["args"])
    assert ingress["tls"] == [{"hosts": [rule["host"]], "secretName": "mq-example-com"}]


def test_backups_are_pruned_only_after_a_new_one(full: Manifests) -> None:
    spec = templates(full)["mq-backup"]["spec"]
    [take], [prune] = spec["initContainers"], spec["containers"]
    assert take["args"] == ["backup", "s3://bucket/corgi"]
    assert prune["args"] == ["backup", "prune", "s3://bucket/corgi", "--keep=14"]
    assert take["envFrom"] == prune["envFrom"] == [{"secretRef": {"name": "aws-keys"}}]
    values = full_values()
    kept = templates(render(values | {"backup": values["backup"] | {"keep": 0}}))["mq-backup"]["spec"]
    assert ("initContainers" in kept, kept["containers"]) == (False, [take])


def test_resizing_changes_no_pod_template(full: Manifests) -> None:
    before, after = templates(full), templates(render(full_values() | {"nodes": 7}))
    assert {name for name in before if before[name] != after[name]} == {"mq-before-upgrade", "mq-after-upgrade"}


@pytest.mark.parametrize("reuse_values", [False, True])
@pytest.mark.integration("git-history")
def test_a_release_of_0_3_0_keeps_its_immutable_fields(tmp_path: Path, reuse_values: bool) -> None:
    old_chart, chart = unpack_release("0.3.0", tmp_path, "deploy/helm") / "deploy/helm/corgi", tmp_path / "new"
    shutil.copytree(CHART, chart)
    if reuse_values:
        shutil.copy(old_chart / "values.yaml", chart)
    values = SECURE | {"storage": {"className": "fast"}, "config": {"tail_bytes": 33554432}}
    old, new = render(values, old_chart), render(values, chart)
    mutable = {"template": None, "updateStrategy": None}
    assert old["StatefulSet", "mq"]["spec"] | mutable == new["StatefulSet", "mq"]["spec"] | mutable
    assert old["Service", "mq"]["spec"] | {"ports": None} == new["Service", "mq"]["spec"] | {"ports": None}
    assert load(None, node_environment(new))[0].tail_bytes == 33554432
    assert templates(new).keys() == {"mq", "mq-before-upgrade"}


def test_configured_members_keep_the_plain_server() -> None:
    manifests = render(SECURE | {"config": {"members": "1=a.example:7450,2=b.example:7450"}})
    server, hook = [one["spec"]["containers"][0]["args"] for one in templates(manifests).values()]
    assert server == ["server", "--bootstrap-if-empty"]
    assert {"before-upgrade", "--check-config", "--fixed-members"} <= set(hook)
    assert load(None, node_environment(manifests))[0].tls_cert == "/etc/corgi/node-$(CORGI_NODE).crt"
