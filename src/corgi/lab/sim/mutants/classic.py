"""Mutants of consumer groups that use Kafka's classic protocol."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from corgi.broker.consumers.classic import commits as classic_commits
from corgi.broker.consumers.classic.group import ClassicGroup
from corgi.broker.consumers.classic.transfers import GENERATION_BITS
from corgi.broker.consumers.records import StoredClassic
from corgi.core.state.consumers.cursors import Cursor
from corgi.lab.sim.mutants.mutant import PLAIN, Mutant


def commit_in_any_generation() -> tuple[object, str, Callable[..., Any]]:
    def unfenced(self: ClassicGroup, *_: object, **__: object) -> int:
        return 0

    return ClassicGroup, "may_commit", unfenced


def transfer_in_any_generation() -> tuple[object, str, Callable[..., Any]]:
    def unfenced(cursor: Cursor, generation: int) -> int:
        return max(cursor.owner_epoch + 1, generation << GENERATION_BITS)

    return classic_commits, "transfer_epoch", unfenced


def own_in_any_generation() -> tuple[object, str, Callable[..., Any]]:
    def unfenced(cursor: Cursor, member: str, generation: int) -> bool:
        return cursor.member == member

    return classic_commits, "owns", unfenced


def reuse_a_generation() -> tuple[object, str, Callable[..., Any]]:
    begin = ClassicGroup.__init__

    def forgetful(self: ClassicGroup, stored: StoredClassic | None, *args: Any, **options: Any) -> None:
        begin(self, stored, *args, **options)
        if stored is not None:
            self.generation -= 1

    return ClassicGroup, "__init__", forgetful


CLASSIC = replace(PLAIN, classic=True, short=True)

CLASSIC_MUTANTS: dict[str, Mutant] = {
    "no-generation-fence": Mutant(
        "a member of an earlier generation cannot commit",
        (commit_in_any_generation, transfer_in_any_generation, own_in_any_generation),
        ("stale-commit",),
        rate=0.4,
        options=CLASSIC,
    ),
    "generation-told-twice": Mutant(
        "a new coordinator never reuses a generation",
        (reuse_a_generation,),
        ("split-generation",),
        rate=0.4,
        options=replace(CLASSIC, faults=("kill",)),
    ),
}
