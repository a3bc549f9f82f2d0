"""Mutants of object storage."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from corgi.base.errors import CorgiError
from corgi.broker.objects import evidence
from corgi.broker.objects.cleanup import Cleanup
from corgi.broker.objects.custody import Custody
from corgi.broker.objects.evidence import Standing
from corgi.broker.objects.jobs import Requests
from corgi.broker.objects.move import Move
from corgi.broker.paxos_groups.object_catalog import ObjectCatalog
from corgi.lab.sim.mutants.mutant import PLAIN, Mutant

Patch = tuple[object, str, Callable[..., Any] | property]


async def _nothing(*_: object) -> None:
    """Replace a job."""


def commit_failed_uploads() -> Patch:
    async def careless(self: Custody, name: str, content: bytes) -> None:
        try:
            await self.store.put(name, content)
        except CorgiError:
            return

    return Custody, "upload", careless


def never_sweep() -> Patch:
    return Cleanup, "sweep", _nothing


def commit_without_proof() -> Patch:
    return Custody, "upload", lambda self, name, content: self.store.put(name, content)


def skip_reading_back() -> Patch:
    async def hasty(self: Custody, name: str, content: bytes) -> None:
        await self.store.put(name, content)
        await self.prove()

    return Custody, "upload", hasty


def delete_without_proof() -> Patch:
    async def unproven(self: Cleanup) -> None:
        for name in list(self.queued):
            await self._custody.store.delete(name)
            self.queued.pop(name, None)

    return Cleanup, "delete", unproven


def _trusting(wrong: Standing) -> Patch:
    examine = evidence.examine

    async def trusting(store: Requests, *arguments: Any) -> tuple[Standing, evidence.Record]:
        standing, record = await examine(store, *arguments)
        return Standing.OWNED if standing is wrong else standing, record

    return evidence, "examine", trusting


def delete_at_once() -> Patch:
    return Cleanup, "is_postponed", property(lambda _: False)


def call_missing_lost() -> Patch:
    return ObjectCatalog, "is_declared_lost", lambda *_: True


def switch_after_one_pass() -> Patch:
    async def hasty(self: Move) -> None:
        await self._copy_all(await self._uncopied())
        async with self._custody.alone:
            await self._switch(self._custody.machine.objects.last)

    return Move, "run", hasty


_OBJECTS = replace(PLAIN, focus="objects", queues=False, faults=None)
_FAULTS = replace(_OBJECTS, focus="store-faults")
_MISSING = ("object-missing",)
_FOREIGN = ("object-of-another",)

OBJECT_MUTANTS: dict[str, Mutant] = {
    "object-not-uploaded": Mutant(
        "an object is committed only after its upload", (commit_failed_uploads,), _MISSING, 0.3, _OBJECTS
    ),
    "object-never-swept": Mutant(
        "a leader deletes the objects that earlier ones left behind", (never_sweep,), ("stuck",), 0.1, _OBJECTS
    ),
    "store-upload-unproven": Mutant(
        "the ownership record is checked before an upload is committed",
        (commit_without_proof,), (*_MISSING, *_FOREIGN), 0.5, _FAULTS,
    ),
    "store-upload-not-read-back": Mutant(
        "an upload is looked for after the proof", (skip_reading_back,), _MISSING, 0.2, _FAULTS
    ),
    "store-deletion-unproven": Mutant(
        "the ownership record is checked before a deletion", (delete_without_proof,), _FOREIGN, 0.2, _FAULTS
    ),
    "store-empty-trusted": Mutant(
        "a store without the record is not the cluster's", (lambda: _trusting(Standing.EMPTY),), _MISSING, 0.3, _FAULTS
    ),
    "store-stale-trusted": Mutant(
        "a store with an old record is not the cluster's", (lambda: _trusting(Standing.STALE),),
        (*_MISSING, *_FOREIGN), 0.3, _FAULTS,
    ),
    "store-clone-ignored": Mutant(
        "a cluster whose log does not know the record neither uploads nor deletes",
        (lambda: _trusting(Standing.DISPLACED),), _FOREIGN, 0.2, _FAULTS,
    ),
    "store-no-hold": Mutant(
        "a new process deletes only its own uploads", (delete_at_once,), ("object-hold",), 0.2, _FAULTS
    ),
    "store-missing-is-lost": Mutant(
        "only an operator declares a loss", (call_missing_lost,), ("object-called-lost",), 0.3, _FAULTS
    ),
    "store-move-in-one-pass": Mutant(
        "a move switches only if no object was committed since its last pass",
        (switch_after_one_pass,), _MISSING, 0.1, _FAULTS,
    ),
}  # fmt: skip
