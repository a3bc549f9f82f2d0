"""The chart's values for identity providers, as the nodes and the gateway read them."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
import yaml
from chart_support import CHART, CLUSTER_ID, NAMESPACE, ROOT, Manifests, render, template_of

from corgi.base.auth.providers import Provider
from corgi.cli.main import build
from corgi.server.config import load

pytestmark = [pytest.mark.long, pytest.mark.integration("helm")]

GUIDE = (ROOT / "docs/guides/operations/identity-providers.md").read_text()
VALUES, CLIENT_POD = map(yaml.safe_load, re.findall(r"```yaml\n(.*?)```", GUIDE, re.DOTALL))
GATEWAY = {"enabled": True, "behindProxy": True}
SECURE = {"clusterId": CLUSTER_ID, "tls": {"secretName": "tls"}, "gateway": GATEWAY}
[CORP] = VALUES["identity"]["providers"]


def pod(manifests: Manifests, kind: str, name: str) -> dict[str, Any]:
    return template_of(manifests[kind, name])["spec"]


def providers(manifests: Manifests) -> tuple[Provider, ...]:
    [container] = pod(manifests, "StatefulSet", "mq")["containers"]
    environment = {variable["name"]: variable.get("value", "") for variable in container["env"]}
    members = manifests["ConfigMap", "mq"]["data"]["members"]
    config, warnings = load(None, environment | {"CORGI_NODE": "1", "CORGI_MEMBERS": members})
    assert not warnings
    return config.identity_providers


def gateway_options(manifests: Manifests) -> dict[str, Any]:
    [container] = pod(manifests, "Deployment", "mq-gateway")["containers"]
    return build("gateway").parse_args(container["args"])[1].arguments


def origin(spec: dict[str, Any], file: str | Path) -> dict[str, Any]:
    """Return the Secret, ConfigMap or token that provides a file of a pod's container."""
    path = Path(file)
    [container] = spec["containers"]
    [name] = [mount["name"] for mount in container["volumeMounts"] if mount["mountPath"] == str(path.parent)]
    [volume] = [volume for volume in spec["volumes"] if volume["name"] == name]
    sources = volume["projected"]["sources"] if "projected" in volume else [{"secret": volume["secret"]}]
    [source] = [source for source in sources if f'"path": "{path.name}"' in json.dumps(source)]
    [details] = source.values()
    return details


def test_values_of_the_guide_configure_the_nodes_and_the_console() -> None:
    manifests = render(SECURE | VALUES | {"gateway": GATEWAY | VALUES["gateway"]})
    corp, pods = providers(manifests)
    assert corp == Provider(name="corp", issuer=CORP["issuer"], audiences=("corgi",))
    assert (pods.name, pods.issuer) == ("pods", "https://kubernetes.default.svc.cluster.local")
    nodes = pod(manifests, "StatefulSet", "mq")
    assert origin(nodes, pods.ca_file)["name"] == "kube-root-ca.crt"
    assert "audience" not in origin(nodes, pods.bearer_file)  # it is for the API server
    assert nodes["automountServiceAccountToken"] is False
    assert [key for key, manifest in manifests.items() if "serviceAccountToken" in json.dumps(manifest)] == [
        ("StatefulSet", "mq")
    ]
    assert "ClusterRoleBinding" not in {kind for kind, _ in manifests}

    client = {variable["name"]: variable["value"] for variable in CLIENT_POD["spec"]["containers"][0]["env"]}
    assert origin(CLIENT_POD["spec"], client["CORGI_TOKEN_FILE"])["audience"] in pods.audiences

    options = gateway_options(manifests)
    assert (options["sign_in_issuer"], options["sign_in_client_id"]) == (corp.issuer, "corgi-console")
    secret = origin(pod(manifests, "Deployment", "mq-gateway"), options["sign_in_client_secret_file"])
    assert secret["secretName"] == "console-client"


def test_private_ca_other_issuer_and_role_binding() -> None:
    public = CORP | {"name": "public", "issuer": "https://public.example.com", "ca_file": ""}
    accounts = {"enabled": True, "issuer": "https://eks.example.com/id/1", "audience": "mq", "createRoleBinding": True}
    identity = {"providers": [CORP, public], "caSecretName": "corp-ca", "serviceAccounts": accounts}
    sign_in = {"issuer": CORP["issuer"], "clientId": "console", "scope": "profile offline_access"}
    gateway = GATEWAY | {"signIn": sign_in}
    manifests = render(SECURE | {"identity": identity, "serviceAccount": {"name": "own"}, "gateway": gateway})
    corp, public_provider, pods = providers(manifests)
    assert origin(pod(manifests, "StatefulSet", "mq"), corp.ca_file)["secretName"] == "corp-ca"
    assert (public_provider.ca_file, pods.issuer, pods.audiences) == ("", accounts["issuer"], ("mq",))
    [binding] = [manifest for (kind, _), manifest in manifests.items() if kind == "ClusterRoleBinding"]
    assert binding["subjects"] == [{"kind": "ServiceAccount", "name": "own", "namespace": NAMESPACE}]
    options = gateway_options(manifests)
    assert origin(pod(manifests, "Deployment", "mq-gateway"), options["sign_in_ca_file"])["secretName"] == "corp-ca"
    assert (options["sign_in_scope"], options.get("sign_in_client_secret_file")) == (sign_in["scope"], None)


def test_public_keys_url_gets_neither_the_nodes_token_nor_the_clusters_ca() -> None:
    accounts = {"enabled": True, "issuer": "https://eks.example.com/id/1", "keysUrl": "https://eks.example.com/keys"}
    [pods] = providers(render(SECURE | {"identity": {"serviceAccounts": accounts}}))
    assert (pods.keys_url, pods.bearer_file, pods.ca_file) == (accounts["keysUrl"], "", "")


def test_values_of_an_earlier_release_configure_no_provider() -> None:
    manifests = render(SECURE | {"identity": None, "gateway": GATEWAY | {"signIn": None}})
    assert (providers(manifests), gateway_options(manifests).get("sign_in_issuer")) == ((), None)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"identity": {"providers": [CORP | {"groupsClaim": "roles"}]}}, "groupsClaim"),
        ({"identity": {"providers": [CORP]}, "insecure": True}, "need logins"),
        ({"identity": {"providers": [CORP]}, "config": {"identity_providers": [CORP]}}, "move config"),
        ({"gateway": GATEWAY | {"signIn": {"issuer": CORP["issuer"]}}}, "clientId is required"),
    ],
)
def test_inconsistent_identity_values_are_refused(values: dict[str, Any], message: str) -> None:
    with pytest.raises(AssertionError, match=message):
        render(SECURE | values)


def test_schema_knows_every_key_of_a_provider() -> None:
    schema = json.loads((CHART / "values.schema.json").read_text())
    keys = schema["properties"]["identity"]["properties"]["providers"]["items"]["properties"]
    assert tuple(keys) == Provider.__struct_fields__
