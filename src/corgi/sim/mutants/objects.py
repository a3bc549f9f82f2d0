"""Mutants of object storage."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from corgi.broker.topics.object_cleanup import ObjectCleanup
from corgi.broker.topics.offloading import Offloading
from corgi.sim.mutants.mutant import PLAIN, Mutant

Patch = tuple[object, str, Callable[..., Any]]


def commit_failed_uploads() -> Patch:
    put = Offloading._put

    def careless(self: Offloading, upload: Any, content: bytes, command: Any) -> None:
        if self._problem:
            self._commit(upload, command)
        else:
            put(self, upload, content, command)

    return Offloading, "_put", careless


def never_sweep() -> Patch:
    return ObjectCleanup, "advance", lambda self, *_: self._delete_next()


_OBJECTS = replace(PLAIN, focus="objects", queues=False, faults=None)

OBJECT_MUTANTS: dict[str, Mutant] = {
    "object-not-uploaded": Mutant(
        "an object is committed only after its upload", (commit_failed_uploads,), ("object-missing",), 0.3, _OBJECTS
    ),
    "object-never-swept": Mutant(
        "a leader deletes the objects that earlier ones left behind", (never_sweep,), ("stuck",), 0.1, _OBJECTS
    ),
}
