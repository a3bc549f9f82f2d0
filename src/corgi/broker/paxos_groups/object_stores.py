"""The object stores that a node uses, by location, with a time limit on every request (ADR 48).

Invariant: each request is answered exactly once, and never before the call has returned. One that has timed out may
still take effect.

A transfer that has timed out is repeated by its caller. With fixed limits, a store that is merely slow would get every
object again and again, and complete none in time. A late success therefore stretches the limits of further transfers.
"""

import builtins
from collections.abc import Callable, Mapping
from functools import partial
from itertools import count
from typing import Any

from corgi.base.batches.objects import Listed, ObjectStore, OpenStore, Span
from corgi.base.errors import CorgiError
from corgi.base.limits import MIB
from corgi.base.ports import Clock
from corgi.base.wake import NO_WAKE
from corgi.broker.service.scopes import Bind, unbound
from corgi.core.state.metadata.cluster_settings import STORE_LOCATION, STORE_TARGET

REQUEST_S = 5.0
SLOWEST_BYTES_PER_S = 1 * MIB  # the transfer at this rate is added to REQUEST_S
LISTING_S = 600.0  # for up to millions of objects; the adapter limits each page
STRETCH_MAX = 24.0  # of a limit; the adapter itself gives up on a transfer that is so much slower
STRETCH_STEP = 4.0  # the most by which one transfer stretches the limits, since it may have hung instead
STRETCHED_S = 300.0  # how long the limits stay stretched after the last transfer that needed it
NO_STORE = "this node has no object_store setting"

_Done = Callable[[Any], None]


class ObjectStores:
    """``own`` is the node's setting, and ``settings`` returns those of the cluster.

    Attributes:
        on_failure: Called when there is a reason to doubt that this node can use the store.
        pending: The requests that have not been answered.
    """

    def __init__(
        self,
        open_store: OpenStore | None,
        clock: Clock,
        own: str,
        settings: Callable[[], Mapping[str, str]],
        object_bytes: int,
        bind: Bind = unbound,
    ) -> None:
        self._bind = bind
        self.on_failure: Callable[[], None] = lambda: None
        self.object_bytes = object_bytes
        self._open_store = open_store
        self._clock = clock
        self._own = own
        self._settings = settings
        self.wake = NO_WAKE
        self._numbers = count()
        self._stretch = 1.0
        self._stretched_until = 0.0
        self.pending: dict[int, tuple[float, str, _Done]] = {}  # with the deadline, and the error after it

    @property
    def target(self) -> str:
        """The location to which an operator has moved the objects, or is moving them, or ""."""
        return self._settings().get(STORE_TARGET, "")

    @property
    def configured(self) -> bool:
        """Whether this node knows any location."""
        return bool(self.resolve(self.target))

    def resolve(self, location: str) -> str:
        """Return where this node finds the objects of a Paxos group with this ``Ownership.location``, or ""."""
        return location or self._own or self._settings().get(STORE_LOCATION, "")

    def at(self, location: str) -> ObjectStore:
        return _TimedStore(self, self.resolve(location))

    def advance(self, now: float) -> None:
        """Fail the requests that have timed out."""
        for number, (deadline, text, _) in list(self.pending.items()):
            if now >= deadline:
                self._answer(number, CorgiError("backup-store-failed", text))

    def next_deadline(self) -> float | None:
        return min([deadline for deadline, _, _ in self.pending.values()]) if self.pending else None

    def request(self, location: str, limit_s: float, send: Callable[[ObjectStore, _Done], None], done: _Done) -> None:
        self.wake()
        done = self._bind(done)
        number = next(self._numbers)
        now = self._clock.now()
        if self._open_store is None or not location:
            self.pending[number] = now, NO_STORE, done
            return
        self.pending[number] = now + limit_s, f"{location} has not answered within {limit_s:.0f} s", done
        send(self._open_store(location), partial(self._answer, number))

    def transfer(self, location: str, size: int, send: Callable[[ObjectStore, _Done], None], done: _Done) -> None:
        """Like ``request``, with a limit that follows from the size and from the store's recent speed."""
        began = self._clock.now()
        if began >= self._stretched_until:
            self._stretch = 1.0
        usual_s, stretch = _limit_s(size), self._stretch

        def measured(answer: _Done, result: object) -> None:
            now = self._clock.now()
            if now - began >= usual_s and not isinstance(result, CorgiError):
                wanted = min(2 * (now - began) / usual_s, STRETCH_STEP * stretch, STRETCH_MAX)
                self._stretch = max(self._stretch, wanted)
                self._stretched_until = now + STRETCHED_S
            answer(result)

        self.request(location, stretch * usual_s, lambda store, answer: send(store, partial(measured, answer)), done)

    def _answer(self, number: int, result: object) -> None:
        if (pending := self.pending.pop(number, None)) is None:
            return
        if isinstance(result, CorgiError):
            self.on_failure()
        _, _, done = pending
        done(result)


class _TimedStore:
    """Implements ``ObjectStore``."""

    def __init__(self, stores: ObjectStores, location: str) -> None:
        self._request = partial(stores.request, location)
        self._transfer = partial(stores.transfer, location)
        self._object_bytes = stores.object_bytes

    def put(self, name: str, content: bytes, done: Callable[[CorgiError | None], None]) -> None:
        self._transfer(len(content), lambda store, answer: store.put(name, content, answer), done)

    def get(self, name: str, span: Span | None, done: Callable[[bytes | CorgiError | None], None]) -> None:
        size = 2 * self._object_bytes if span is None else span.stop - span.start
        self._transfer(size, lambda store, answer: store.get(name, span, answer), done)

    def replace(self, name: str, old: bytes | None, new: bytes, done: Callable[[bool | CorgiError], None]) -> None:
        self._request(2 * REQUEST_S, lambda store, answer: store.replace(name, old, new, answer), done)

    def list(self, folder: str, done: Callable[[builtins.list[Listed] | CorgiError], None]) -> None:
        self._request(LISTING_S, lambda store, answer: store.list(folder, answer), done)

    def delete(self, name: str, done: Callable[[CorgiError | None], None]) -> None:
        self._request(REQUEST_S, lambda store, answer: store.delete(name, answer), done)


def _limit_s(size: int) -> float:
    return REQUEST_S + size / SLOWEST_BYTES_PER_S
