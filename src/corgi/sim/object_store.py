"""A simulated object store, and the ``ObjectStore`` port of a process to it.

A request takes effect between its start and its answer, even if the process has died. One that fails may still take
effect, also after its answer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Slot
from corgi.base.objects import slot_in
from corgi.sim.host import StorageHost
from corgi.sim.world import World

LATENCY_S = 0.01
LATE_S = 1.0  # the longest time by which a failed request takes effect after its answer


class Bucket:
    """The store that all nodes share. ``on_object`` receives each object that is stored.

    Attributes:
        latency_s: The mean duration of a request.
        failing: The share of the requests that fail.
        unsure: The share of those that take effect anyway.
        full: Whether uploads fail.
    """

    def __init__(self, world: World, on_object: Callable[[GroupId, Slot, bytes], None]) -> None:
        self.objects: dict[str, bytes] = {}
        self.requests: Counter[str] = Counter()
        self.chance = world.stream("bucket")
        self._on_object = on_object
        self.heal()

    def heal(self) -> None:
        self.latency_s, self.failing, self.unsure, self.full = LATENCY_S, 0.0, 0.0, False

    def numbered(self) -> dict[tuple[GroupId, Slot], str]:
        """Return the name of each object, without the nodes' markers."""
        return {key: name for name in self.objects if (key := _key_of(name)) is not None}

    def put(self, name: str, content: bytes) -> CorgiError | None:
        if self.full:
            return CorgiError("backup-store-failed", "the bucket is full")
        self.objects[name] = content
        if (key := _key_of(name)) is not None:
            self._on_object(*key, content)
        return None

    def names(self, folder: str) -> list[str]:
        return [name for name in self.objects if name.startswith(f"{folder}/")]

    def delete(self, name: str) -> None:
        self.objects.pop(name, None)


class SimObjectStore:
    """Implements ``ObjectStore``."""

    def __init__(self, process: StorageHost, bucket: Bucket) -> None:
        self._process = process
        self._bucket = bucket

    def put(self, name: str, content: bytes, done: Callable[[CorgiError | None], None]) -> None:
        self._request("put", partial(self._bucket.put, name, content), done)

    def get(self, name: str, done: Callable[[bytes | CorgiError | None], None]) -> None:
        self._request("get", partial(self._bucket.objects.get, name), done)

    def list(self, folder: str, done: Callable[[list[str] | CorgiError], None]) -> None:
        self._request("list", partial(self._bucket.names, folder), done)

    def delete(self, name: str, done: Callable[[CorgiError | None], None]) -> None:
        self._request("delete", partial(self._bucket.delete, name), done)

    def _request(self, kind: str, effect: Callable[[], Any], done: Callable[[Any], None]) -> None:
        bucket, world, chance = self._bucket, self._process.world, self._bucket.chance
        bucket.requests[kind] += 1

        def answer(result: Any) -> None:
            if self._process.alive:
                self._process.call(partial(done, result))

        def arrive() -> None:
            result: Any = CorgiError("backup-store-failed", "the bucket does not answer")
            if chance.random() >= bucket.failing:
                result = effect()
            elif chance.random() < bucket.unsure:
                world.after(chance.random() * LATE_S, effect)
            world.after(chance.random() * bucket.latency_s, answer, result)

        world.after(chance.random() * bucket.latency_s, arrive)


def _key_of(name: str) -> tuple[GroupId, Slot] | None:
    slot = slot_in(name)
    return None if slot is None else (GroupId(int(name.split("/")[-2])), slot)
