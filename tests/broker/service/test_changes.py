"""The feed of changed Paxos groups, which periodic scans follow."""

from corgi.broker.service.changes import GroupChanges


def test_each_watch_sees_each_change_once() -> None:
    changes = GroupChanges(["a", "b", "c"])
    first, second = changes.watch(), changes.watch()
    assert first.take() == second.take() == ["a", "b", "c"]
    changes.recent |= {2, 0}
    assert first.take() == ["a", "c"]
    changes.recent.add(1)
    assert first.take() == ["b"]
    assert second.take() == ["a", "b", "c"]
    assert first.take() == second.take() == []


def test_group_stays_selected_until_it_is_of_no_concern() -> None:
    changes = GroupChanges(["a", "b"])
    watch = changes.watch()
    assert watch.select("a".__eq__) == watch.select(bool) == ["a"]
    assert watch.select("b".__eq__) == watch.select(bool) == []
    changes.recent.add(1)
    assert watch.select(bool) == ["b"]


def test_added_groups_and_resets_count_as_changes() -> None:
    groups = ["a"]
    watch = GroupChanges(groups).watch()
    watch.take()
    groups.append("b")
    assert watch.take() == ["b"]
    watch.reset()
    assert watch.take() == ["a", "b"]
