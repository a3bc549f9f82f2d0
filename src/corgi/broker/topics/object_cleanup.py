"""Deletion of the objects that no index refers to (ADR 47).

A leader deletes an object once the command that drops it is applied. Crashes and failovers leave some behind, as well
as uploads that were never committed. So each leader also sweeps its Paxos group's folder, at first and then rarely.

Invariant: an object is deleted only if this cluster owns it, and no index refers to it or ever will.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Slot
from corgi.base.objects import ObjectStore, folder_of, name_of, slot_in
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.state.blocks import Dropped, objects_in

FIRST_SWEEP_S = 5.0  # after a node has become the leader
SWEEP_S = 3_600.0
RETRY_S = 5.0
DELETIONS_MAX = 4  # at a time
DISCARDED_MAX = 100  # earlier ones have lower numbers than a committed object, or wait for the next leader
NAMES_PER_STEP = 1_000


class ObjectCleanup:
    """``withheld`` returns the old entries that a backup is still reading. ``problem`` is the latest failure."""

    def __init__(self, host: ServiceHost, store: ObjectStore, withheld: Callable[[GroupId], list[Dropped]]) -> None:
        self.problem = ""
        self._host = host
        self._store = store
        self._withheld = withheld
        self._queued: deque[str] = deque()
        self._discarded: deque[str] = deque(maxlen=DISCARDED_MAX)
        self._deleting = 0
        self._retry_at = 0.0
        self._sweep_at: dict[GroupId, float] = {}
        self._sweeping = False

    @property
    def pending(self) -> int:
        """The number of objects that wait for their deletion."""
        return len(self._queued) + self._deleting

    def dropped(self, group: PaxosGroup, slot: Slot, own_prefix: str) -> None:
        """Delete an object that has left its index, if this cluster owns it."""
        prefix = group.machine.objects.prefix_of(slot)
        if prefix.adopted or prefix.name == own_prefix:
            self.delete(name_of(prefix.name, group.id, slot))

    def delete(self, name: str) -> None:
        self._queued.append(name)
        self._delete_next()

    def discard(self, name: str) -> None:
        """Delete an upload that will never be committed. After a failed request it may appear even later."""
        self._discarded.append(name)
        self.delete(name)

    def sweep_soon(self, group: GroupId) -> None:
        self._sweep_at[group] = self._host.clock.now() + FIRST_SWEEP_S

    def advance(self, now: float, groups: list[PaxosGroup], own_prefix: str) -> None:
        """Continue deleting, and sweep one of the Paxos groups that this node leads if that is due."""
        self._delete_next()
        group = next((one for one in groups if now >= self._sweep_at.get(one.id, 0.0)), None)
        if group is not None and not self._sweeping and now >= self._retry_at:
            self._sweeping = True
            self._sweep_at[group.id] = now + SWEEP_S
            self._list(group, [own_prefix, *[one.name for one in group.machine.objects.prefixes if one.adopted]], [])

    def _delete_next(self) -> None:
        while self._queued and self._deleting < DELETIONS_MAX and self._host.clock.now() >= self._retry_at:
            self._deleting += 1
            name = self._queued.popleft()
            self._store.delete(name, partial(self._deleted, name))

    def _deleted(self, name: str, error: CorgiError | None) -> None:
        self._deleting -= 1
        if error is None:
            self.problem = ""
            self._host.count("objects_deleted")
            self._delete_next()
        else:
            self._queued.append(name)
            self._failed(error)

    def _failed(self, error: CorgiError) -> None:
        self.problem, self._retry_at = error.message, self._host.clock.now() + RETRY_S

    def _list(self, group: PaxosGroup, prefixes: list[str], names: list[str]) -> None:
        def listed(found: list[str] | CorgiError) -> None:
            if isinstance(found, CorgiError):
                self._failed(found)
                self._postpone(group)
            elif len(prefixes) > 1:
                self._list(group, prefixes[1:], names + found)
            else:
                self.problem = ""
                self._host.steps.run(self._sweep(group, names + found))

        self._store.list(folder_of(prefixes[0], group.id), listed)

    def _sweep(self, group: PaxosGroup, names: list[str]) -> Iterator[None]:
        """Delete the orphans among these objects. Any applied state is a safe basis, even that of a deposed leader."""
        machine = group.machine
        decided_to, logs = machine.objects.decided_to(machine.epoch), list(machine.partitions.values())
        parts = [part for log in logs if log.remote_bytes for part in log.held()]
        parts += self._withheld(group.id)
        is_complete = group.held
        referenced: set[Slot] = set()
        for part in parts:
            referenced.update([slot for slot, _ in objects_in(part)])
            yield
        if not is_complete:
            self._postpone(group)
            return
        for count, name in enumerate(names, 1):
            slot = slot_in(name)
            if slot is not None and slot not in referenced and (slot <= decided_to or name in self._discarded):
                self._host.count("objects_swept")
                self.delete(name)
            if not count % NAMES_PER_STEP:
                yield
        self._sweeping = False

    def _postpone(self, group: PaxosGroup) -> None:
        self._sweeping = False
        self._sweep_at[group.id] = self._host.clock.now() + 12 * RETRY_S
