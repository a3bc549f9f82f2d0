"""Errors survive pickling and copying, as process pools and task frameworks require."""

import copy
import pickle

import pytest

from corgi.base.errors import CorgiError, InvariantError

COPIERS = [copy.copy, copy.deepcopy, lambda error: pickle.loads(pickle.dumps(error))]  # noqa: S301 - our own bytes


@pytest.mark.parametrize("copier", COPIERS, ids=["copy", "deepcopy", "pickle"])
@pytest.mark.parametrize("kind", [CorgiError, InvariantError])
def test_an_error_keeps_its_type_and_fields(copier, kind) -> None:
    error = CorgiError("no-quorum", "two are down", hint="start one") if kind is CorgiError else kind("a bug")
    error.add_note("while publishing")
    found = copier(error)
    assert (type(found), str(found), found.args, vars(found)) == (kind, str(error), error.args, vars(error))
