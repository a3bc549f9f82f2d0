"""Snapshots that keep restarts short are triggered by the number of values and commands, not by bytes."""

from corgi.broker.storage.restart_work import READ_SHARE, VALUE_WORK, RestartWork

ONE = VALUE_WORK + 1  # a value with one command


def test_no_snapshot_is_due_while_restart_work_is_small() -> None:
    work = RestartWork(2, limit=10 * ONE)
    for _ in range(10):
        work.applied(0, 1)
    assert work.due(1, [1, 1]) == []
    work.applied(1, 1)
    assert work.due(1, [1, 1]) == [0, 1], "the group whose snapshot saves the most comes first"


def test_snapshot_covers_only_work_from_before_it_began() -> None:
    work = RestartWork(2, limit=10 * ONE)
    for _ in range(20):
        work.applied(0, 1)
    begun = work.done(0)
    assert work.much(0)
    work.applied(0, 1)
    work.saved(0, begun)
    assert work.due(1, [1, 1]) == []
    assert not work.much(0)


def test_idle_group_is_snapshotted_to_shorten_the_scan() -> None:
    """If an idle group's scan starts far back, a restart reads everything that the other groups have written since."""
    work = RestartWork(2, limit=10 * ONE)
    assert work.due(1, [1, 1]) == []
    for _ in range(12 * READ_SHARE):
        work.applied(0, 1)
    work.saved(0, work.done(0))
    assert work.due(1, [1, 1]) == [], "within the current segment, a snapshot saves nothing"
    assert work.due(2, [2, 1]) == [1, 0]
    assert work.due(3, [2, 2]) == []
    assert work.due(9, [3, 3]) == []
    assert work.due(9, [9, 9]) == []


def test_after_a_start_everything_applied_counts() -> None:
    """The log positions of the applied values are no longer known."""
    work = RestartWork(1, limit=ONE)
    work.applied(0, 1)
    work.applied(0, 1)
    assert work.due(7, [5]) == [0]
    work.saved(0, work.done(0))
    assert work.due(7, [7]) == []
