"""Installations that go wrong, other platforms' rules, and uninstalling."""

import re

import pytest
import yaml
from tools.kubernetes.images import CHECKOUT

from real_kubernetes import guide
from real_kubernetes.chart_release import IMPATIENT, QUICK, UPGRADING, Release
from real_kubernetes.operator_shell import NODES

PLATFORM = "Fit the pods to your platform"
OPENSHIFT_ID = 1_000_000_123
# Without their operators, the API server does not know these kinds.
CUSTOM_KINDS = {"Certificate", "ServiceMonitor"}


def test_wrong_image_at_first_install_is_corrected(release: Release) -> None:
    helm_install, status = release.prepare(**IMPATIENT, image="localhost/corgi:mistyped")
    release.shell.refused(f"{helm_install} --timeout 15s")
    output = release.refused_upgrade(image=CHECKOUT)
    [advice] = set(re.findall(r"kubectl .* delete statefulset \w+", output))
    assert advice.replace(release.shell.namespace, "prod") == guide.inline(UPGRADING, "delete statefulset")
    release.shell.run(advice)
    release.upgrade(jobs={})
    release.shell.run(status)
    release.add_application()
    with release.traffic():
        pass


def test_arbitrary_user_id(release: Release) -> None:
    """OpenShift's admission adds the user and the volumes' group to the guide's values, and leaves the group 0."""
    context = guide.values(PLATFORM, "podSecurityContext")["podSecurityContext"]
    assigned = {"runAsUser": OPENSHIFT_ID, "fsGroup": OPENSHIFT_ID}
    release.install(**QUICK, podSecurityContext=context | assigned)
    assert release.shell.kubectl("exec mq-1 -- id --user") == f"{OPENSHIFT_ID}\n"
    with release.traffic():
        release.upgrade()  # the hooks run as that user too
        release.shell.kubectl("delete pod mq-3")  # Kubernetes changes the modes in a volume at each mount
        release.await_rollout()


def test_uninstall_keeps_data_until_it_is_deleted(release: Release) -> None:
    shell = release.shell
    installation = "\n".join(release.prepare(**QUICK))
    shell.run(installation)
    release.add_application()
    with release.traffic() as traffic:
        pass
    uninstallation = guide.block("Uninstall")
    shell.run(uninstallation.splitlines()[0])
    shell.kubectl(f"wait --for delete pod --selector {NODES} --timeout 2m")
    shell.run(installation)
    traffic.check_stored()
    shell.run(uninstallation)
    assert shell.kubectl("get all,pvc,secrets,poddisruptionbudgets --output name") == ""


@pytest.mark.parametrize(
    "external",
    [{}, {"type": "NodePort", "port": 30450, "kafkaPort": 30092, "portStep": 1}],
    ids=["LoadBalancer", "NodePort"],
)
def test_api_server_accepts_what_cannot_run_here(release: Release, external: dict[str, object]) -> None:
    """These resources need kube-proxy, a network plugin, a controller or an operator."""
    shell = release.shell
    release.prepare(
        **guide.values(PLATFORM, "networkPolicy"),
        **guide.values(PLATFORM, "topologySpreadConstraints"),
        **guide.values("Add the gateway", "ingress"),
        **guide.values("Back up and restore"),
        **guide.values("Keep old messages in object storage", "objectStore"),
        **guide.values("Keep old messages in object storage", "serviceAccount"),
        external=guide.values("Serve clients outside Kubernetes")["external"] | external,
        tls={"issuerRef": {"name": "corgi-ca"}},
    )
    rendered = shell.run("helm template mq deploy/helm/corgi --namespace prod --values ~/mq/values.yaml")
    manifests = [manifest for manifest in yaml.safe_load_all(rendered) if manifest]
    assert {manifest["kind"] for manifest in manifests} >= {*CUSTOM_KINDS, "NetworkPolicy", "Ingress", "CronJob"}
    known = [manifest for manifest in manifests if manifest["kind"] not in CUSTOM_KINDS]
    (shell.home / "manifests.yaml").write_text(yaml.safe_dump_all(known))
    # The level is enforced only on pods, but it warns about their templates.
    shell.kubectl("apply --server-side --dry-run=server --warnings-as-errors --filename ~/manifests.yaml")
