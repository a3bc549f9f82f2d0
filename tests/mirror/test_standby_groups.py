"""Which consumer groups a standby leaves to its primary."""

import msgspec
import pytest

from corgi.base.mirroring import mirrors
from corgi.broker.service.standby import is_primary_group
from corgi.core.state.mirroring.mirror_state import JobCopy, MirrorState
from corgi.mirror.plan import Selection, pattern


def standby(groups: str) -> dict[str, str]:
    return {"mirror": "following", "mirror_source": "corgi://primary:1", "mirror_groups": groups}


@pytest.mark.parametrize("include", [[], ["billing"], ["bill.*", "a.*"]])
@pytest.mark.parametrize("exclude", [[], ["analytics"], ["bill", "(a|b)+"]])
@pytest.mark.parametrize("group", ["billing", "bill", "analytics", "ab"])
def test_nodes_agree_with_the_mirror(include: list[str], exclude: list[str], group: str) -> None:
    groups = pattern(include, exclude)
    config = standby(groups) | mirrors.group_labels((), ())
    assert is_primary_group(group, config) == Selection(groups=groups).has_group(group)


def test_unselected_group_waits_unless_a_mirror_has_listed_the_primarys_groups() -> None:
    assert is_primary_group("mail", standby("billing"))
    assert not is_primary_group("mail", standby("billing"), own=["mail"])


@pytest.mark.parametrize(
    "config",
    [
        standby("billing") | {mirrors.PRIMARY_GROUPS: "0123abcd"},
        standby("billing") | {mirrors.OWN_GROUPS: "0123abcd"},
        standby(pattern(["billing"], ["analytics"])),
    ],
)
def test_unselected_group_runs_in_a_recognisable_copy_of_release_060(config: dict[str, str]) -> None:
    assert not is_primary_group("mail", config)


@pytest.mark.parametrize(("groups", "group"), [("(?=b)billing", "other"), ("a{,3}", "aa"), ("caf.", "café")])
def test_group_is_the_primarys_in_case_of_doubt(groups: str, group: str) -> None:
    assert is_primary_group(group, standby(groups) | mirrors.group_labels((), ()))


def test_own_progress_in_any_partition_opens_a_selected_group() -> None:
    assert not is_primary_group("analytics", standby(".*"), own=["analytics"])
    labelled = standby(".*") | mirrors.group_labels(["analytics"], ())
    assert not is_primary_group("analytics", labelled)
    assert is_primary_group("billing", labelled)


def test_snapshot_has_own_groups_only_if_there_are_any() -> None:
    copied = MirrorState({}, jobs=JobCopy(round=1))
    assert len(copied.stored()) == 10  # release 0.5.0 refuses more
    own = copied.with_own("analytics")
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(own.stored()), type=MirrorState) == own != copied


def test_primary_with_too_many_groups_to_list_keeps_all_but_the_excluded() -> None:
    config = standby(pattern(["billing"], ["analytics"]))
    config |= mirrors.group_labels((), [f"group-{number}" for number in range(1000)])
    assert is_primary_group("group-999", config)
    assert not is_primary_group("analytics", config)
