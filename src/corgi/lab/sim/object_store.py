"""Simulated object stores, and the ``ObjectStore`` port of a process to them.

A request takes effect between its start and its answer, even if the process has died. One that fails may still take
effect, also after its answer.
"""

import builtins
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol, override

from corgi.base.batches.objects import Listed, Span, slot_in
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId, Slot
from corgi.lab.sim.host import StorageHost
from corgi.lab.sim.world import World

LOCATION = "/bucket"
LATENCY_S = 0.01
LATE_S = 1.0  # the longest time by which a failed request takes effect after its answer


class Requester(StorageHost, Protocol):
    """A node's process."""

    id: NodeId
    started_at: float


class Contents:
    """The objects in a store, or in what a node takes for it."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self.objects: dict[str, bytes] = {}
        self.modified_ms: dict[str, int] = {}
        self.now_ms = now_ms

    def copy(self) -> Contents:
        other = Contents(self.now_ms)
        other.objects = dict(self.objects)
        other.modified_ms = dict(self.modified_ms)
        return other

    def put(self, name: str, content: bytes) -> CorgiError | None:
        self.objects[name] = content
        self.modified_ms[name] = self.now_ms()
        return None

    def get(self, name: str, span: Span | None) -> bytes | None:
        content = self.objects.get(name)
        return content if content is None or span is None else content[span.start : span.stop]

    def replace(self, name: str, old: bytes | None, new: bytes) -> bool | CorgiError:
        return self.objects.get(name) == old and (self.put(name, new) or True)

    def listing(self, folder: str) -> list[Listed]:
        names = [name for name in self.objects if name.startswith(f"{folder}/")]
        return [Listed(name, len(self.objects[name]), self.modified_ms.get(name, 0)) for name in names]

    def delete(self, name: str) -> None:
        self.objects.pop(name, None)


class Bucket(Contents):
    """A store that all nodes share. ``on_object`` receives each object that is stored.

    Attributes:
        latency_s: The mean duration of a request.
        failing: The share of the requests that fail.
        unsure: The share of those that take effect anyway.
        full: Whether uploads fail.
        hung: Requests for the names that contain one of these texts are never answered.
        forbidden: Requests for the names that contain one of these texts fail.
        mounted: What some nodes reach instead of this store, such as an empty folder or an old copy.
        blinking: The share of the uploads that go into an empty folder, as if a mount were gone for a moment.
        sent_bytes: The size of all that was read.
    """

    def __init__(
        self, world: World, now_ms: Callable[[], int], on_object: Callable[[GroupId, Slot, bytes], None]
    ) -> None:
        super().__init__(now_ms)
        self.requests: Counter[str] = Counter()
        self.sent_bytes = 0
        self.on_request: Callable[[Requester, str, str], None] = lambda *_: None
        self.chance = world.stream("bucket")
        self._on_object = on_object
        self.heal()

    def heal(self) -> None:
        self.latency_s = LATENCY_S
        self.failing = self.unsure = self.blinking = 0.0
        self.full = False
        self.hung: set[str] = set()
        self.forbidden: set[str] = set()
        self.mounted: dict[NodeId, Contents] = {}

    def numbered(self) -> dict[tuple[GroupId, Slot], str]:
        """Return the name of each object, without the markers and the ownership records."""
        return {key: name for name in self.objects if (key := _key_of(name)) is not None}

    @override
    def put(self, name: str, content: bytes) -> CorgiError | None:
        if self.full:
            return CorgiError("backup-store-failed", "the bucket is full")
        if (key := _key_of(name)) is not None:
            self._on_object(*key, content)
        return super().put(name, content)

    @override
    def get(self, name: str, span: Span | None) -> bytes | None:
        content = super().get(name, span)
        self.sent_bytes += len(content or b"")
        return content


class SimObjectStore:
    """Implements ``ObjectStore``."""

    def __init__(self, process: Requester, bucket: Bucket) -> None:
        self._process = process
        self._bucket = bucket

    def put(self, name: str, content: bytes, done: Callable[[CorgiError | None], None]) -> None:
        self._request("put", name, lambda store: store.put(name, content), done)

    def get(self, name: str, span: Span | None, done: Callable[[bytes | CorgiError | None], None]) -> None:
        self._request("get", name, lambda store: store.get(name, span), done)

    def replace(self, name: str, old: bytes | None, new: bytes, done: Callable[[bool | CorgiError], None]) -> None:
        self._request("replace", name, lambda store: store.replace(name, old, new), done)

    def list(self, folder: str, done: Callable[[builtins.list[Listed] | CorgiError], None]) -> None:
        self._request("list", folder, lambda store: store.listing(folder), done)

    def delete(self, name: str, done: Callable[[CorgiError | None], None]) -> None:
        self._request("delete", name, lambda store: store.delete(name), done)

    def _request(self, kind: str, name: str, effect: Callable[[Contents], Any], done: Callable[[Any], None]) -> None:
        bucket, world, chance = self._bucket, self._process.world, self._bucket.chance
        bucket.requests[kind] += 1
        bucket.on_request(self._process, kind, name)

        def answer(result: Any) -> None:
            if self._process.alive:
                self._process.call(partial(done, result))

        def arrive() -> None:
            store = bucket.mounted.get(self._process.id, bucket)
            if bucket.blinking and chance.random() < bucket.blinking and kind == "put":
                store = Contents(bucket.now_ms)
            result: Any = CorgiError("backup-store-failed", "the bucket does not answer")
            if any(text in name for text in bucket.hung):
                return
            if any(text in name for text in bucket.forbidden):
                result = CorgiError("backup-store-failed", "access is denied")
            elif chance.random() >= bucket.failing:
                result = effect(store)
            elif chance.random() < bucket.unsure:
                world.after(chance.random() * LATE_S, effect, store)
            world.after(chance.random() * bucket.latency_s, answer, result)

        world.after(chance.random() * bucket.latency_s, arrive)


def _key_of(name: str) -> tuple[GroupId, Slot] | None:
    slot = slot_in(name)
    return None if slot is None else (GroupId(int(name.split("/")[-2])), slot)
