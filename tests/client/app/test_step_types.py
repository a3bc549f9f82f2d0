"""The types that a step takes from the annotation of its function."""

from dataclasses import dataclass
from decimal import Decimal
from importlib import import_module
from typing import TYPE_CHECKING, Annotated, Self

import pytest

from corgi import CorgiError
from corgi.client.app.step_types import INFERRED, type_of_step

if TYPE_CHECKING:
    import uuid as identifiers
    from collections.abc import Sequence

    from _typeshed import StrPath


@dataclass
class Account:
    cents: int = 0

    def copy(self) -> Self: ...

    @classmethod
    def search(cls) -> list[Self] | None: ...


@dataclass
class Savings(Account):
    rate: int = 1


def documented() -> Annotated[Decimal, {"unit": "euro"}]: ...
def imported(path: StrPath) -> Sequence[identifiers.UUID]: ...
def only_in_stubs() -> StrPath: ...


@pytest.mark.parametrize(
    ("work", "value"),
    [
        (Savings().copy, Savings()),
        (Savings.search, [Savings()]),
        (documented, Decimal(1)),
        (imported, [import_module("uuid").UUID(int=1)]),
    ],
)
def test_annotation_is_resolved(work, value):
    declared = type_of_step("a", work, INFERRED)
    assert declared.decode(declared.encode(value)) == value


@pytest.mark.parametrize("work", [only_in_stubs, Account.copy])
def test_unknown_type_is_refused_before_the_step_runs(work):
    with pytest.raises(CorgiError, match=r"invalid-step.*returns=TYPE"):
        type_of_step("a", work, INFERRED)


def test_lazy_annotations_need_not_exist():
    names = {"__name__": __name__}
    exec("def count(path: Missing) -> Sequence[Account]: ...", names)  # noqa: S102
    assert type_of_step("a", names["count"], INFERRED).decode(b"[{}]") == [Account()]
