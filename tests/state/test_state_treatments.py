"""Every field of replicated state says what a backup, a standby, a promotion and a deletion do with it."""

import pytest
from state_treatments import STATE_TREATMENTS

from corgi.base.ids import GroupId
from corgi.core.state.machine import Machine


def fields_of(kind: type) -> set[str]:
    if kind is Machine:
        return set(vars(Machine(GroupId(0), 1)))
    return set(getattr(kind, "_fields", None) or vars(kind)["__slots__"])


@pytest.mark.parametrize("kind", STATE_TREATMENTS, ids=lambda kind: kind.__name__)
def test_every_field_has_a_treatment(kind: type) -> None:
    rows = STATE_TREATMENTS[kind]
    assert set(rows) == fields_of(kind), "state each field's treatment in tests/state/state_treatments.py"
    assert all(all(row) for row in rows.values())
