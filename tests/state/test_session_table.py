"""A session table behaves like a dictionary that is copied for each change."""

import random

import pytest

from corgi.core.state.queues.session_table import CHANGES_MAX, updated_sessions


@pytest.mark.parametrize("names", [5, 2 * CHANGES_MAX, 8 * CHANGES_MAX])
def test_every_version_keeps_its_entries(names: int) -> None:
    chance, table, model, versions = random.Random(names), {}, {}, []
    for step in range(1_000):
        left = [str(chance.randrange(names)) for _ in range(chance.randrange(3))]
        joined = [(str(chance.randrange(names)), chance.randrange(3)) for _ in range(chance.randrange(3))]
        table = updated_sessions(table, left, joined)
        model = {name: timeout_ms for name, timeout_ms in model.items() if name not in left} | dict(joined)
        assert len(table) == len(model)
        assert [table.get(name) for name in left] == [model.get(name) for name in left]
        versions += [(table, model)] * (step % 10 == 0)
    assert all(dict(table.items()) == model for table, model in versions)
    assert updated_sessions(table, list(table), ()) == {}


def test_a_worker_that_joins_a_fleet_does_not_copy_its_sessions() -> None:
    table = fleet = updated_sessions({}, (), [(str(number), 1) for number in range(10_000)])
    for number in range(CHANGES_MAX - 1):
        table = updated_sessions(table, (), [(f"new {number}", 2)])
    assert table.base is fleet
    assert type(updated_sessions(table, ["0"], ())) is dict, "the changes stay few"
