"""Upgrades of a healthy cluster, and of one in which a pod is down."""

from tools.kubernetes import images

from real_kubernetes import guide
from real_kubernetes.chart_release import IMPATIENT, QUICK, READY, SMALL, UNSCHEDULABLE, UPGRADING, Release

OLD_POOL = {"pool": "old"}
NEW_POOL = {"pool": "new"}


def images_of(release: Release) -> set[str]:
    return {pod["spec"]["containers"][0]["image"] for pod in release.pods().values()}


def install_earlier_release(release: Release) -> None:
    """Install with the guide, the command, the chart and the image of that release."""
    shell = release.shell
    shell.run(f"mkdir ~/earlier; git archive {images.RELEASE_COMMIT} deploy docs src | tar -x -C ~/earlier")
    shell.source = shell.home / "earlier"
    shell.image = images.RELEASE
    helm_install, *_ = release.prepare(**SMALL)
    shell.run(helm_install)
    shell.source = guide.ROOT
    release.add_application()


def test_rolling_upgrade_from_earlier_release_and_rollback(release: Release) -> None:
    install_earlier_release(release)
    access = release.access("mq")
    release.report("the upgrade:")
    with release.traffic(access) as upgrade:
        release.upgrade(image=images.CHECKOUT)
    assert images_of(release) == {images.CHECKOUT}
    release.report("the rollback:")
    with release.traffic(access):
        release.shell.run(guide.inline(UPGRADING, "helm rollback mq"))
    assert images_of(release) == {images.RELEASE}
    upgrade.check_stored()


def test_crashing_config_is_refused(release: Release) -> None:
    release.install(**QUICK)
    with release.traffic():
        assert "CORGI_SUSPICION_MS" in release.refused_upgrade(config={"suspicion_ms": "soon"})
        assert "config.groups" in release.refused_upgrade(config={"groups": 3})
        release.upgrade(config={})


def test_changed_admin_name_locks_nobody_out(release: Release) -> None:
    release.install(**QUICK)
    with release.traffic():
        release.upgrade(admin=release.values()["admin"] | {"name": "operator"})
    release.shell.kubectl("exec mq-1 -- corgi user list")


def check_refusal_while_first_pod_is_down(release: Release) -> None:
    release.shell.kubectl("delete pod mq-1")
    release.await_pod("mq-1", UNSCHEDULABLE)
    output = release.refused_upgrade(podLabels=NEW_POOL)
    assert "waiting: pod mq-1 " in output
    assert guide.inline(UPGRADING, "jobs.skipChecks") in output


def test_pod_down_stops_upgrade_until_overridden(release: Release) -> None:
    """The hook has no login, because admin.secretName is empty."""
    *helm_install, _status = release.prepare(**IMPATIENT, admin={"secretName": ""})
    release.shell.run("\n".join(helm_install))
    release.add_application()
    with release.traffic():
        with release.without_machine("mq-1"):
            check_refusal_while_first_pod_is_down(release)
            release.upgrade(f"{guide.inline(UPGRADING, 'jobs.skipChecks')} --wait=hookOnly")
            release.shell.kubectl("wait pod --selector pool=new --for create --timeout 5m")
        release.await_rollout()


def test_pod_down_is_repaired_by_upgrade(release: Release) -> None:
    """The first pod finds no machine until the upgrade changes its label."""
    release.install(**IMPATIENT, podLabels=OLD_POOL)
    with release.traffic(), release.without_machine("mq-1", **OLD_POOL):
        check_refusal_while_first_pod_is_down(release)
        before = release.pod_ids()
        release.upgrade(guide.inline(UPGRADING, "updateStrategy=OnDelete"))
        assert release.pod_ids() == before
        release.shell.kubectl("delete pod mq-1")
        release.await_pod("mq-1", READY)
        release.upgrade(jobs={})
    assert not set(before.values()) & set(release.pod_ids().values())
