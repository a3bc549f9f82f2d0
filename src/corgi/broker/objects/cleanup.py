"""Deletion of the objects that no index refers to (ADR 48).

A leader deletes an object once the command that drops it is applied. Crashes and failovers leave some behind, as well
as uploads that were never committed. The sweep finds those orphans.

A copy of a cluster's disks begins with new processes. So a process deletes what it has not uploaded itself only once it
has run for ``object_hold_s``, and an orphan only if that is ORPHAN_HOLDS times as old.

Invariant: an object is deleted only after a proof that this cluster owns it, and if no index refers to it or ever will.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice

from corgi.base.batches.objects import Listed, epoch_of, slot_in, was_owned
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, LeaderEpoch, Slot
from corgi.broker.objects.custody import Custody
from corgi.broker.objects.evidence import name_in
from corgi.broker.objects.inventory import NAMES_PER_STEP, referenced
from corgi.broker.service.host import ServiceHost
from corgi.core.state.partitions.blocks import Dropped

ORPHAN_HOLDS = 12
DELETIONS_MAX = 8  # at a time
PROVEN_DELETIONS = 64  # after one proof
QUEUED_MAX = 100_000  # further objects wait for a sweep
DISCARDED_MAX = 100  # earlier ones have lower numbers than a committed object, or wait for the next leader


class Cleanup:
    """The deletions of one term.

    Args:
        withheld: Returns the old entries that a backup is still reading.
        postponed_until: When this process has run for ``object_hold_s``.
        first_epoch: The first leader epoch of this process in the Paxos group.
    """

    def __init__(
        self,
        host: ServiceHost,
        custody: Custody,
        withheld: Callable[[GroupId], list[Dropped]],
        postponed_until: float,
        first_epoch: LeaderEpoch,
    ) -> None:
        self.queued: dict[str, None] = {}
        self._host = host
        self._custody = custody
        self._withheld = withheld
        self._postponed_until = postponed_until
        self._first_epoch = first_epoch
        self._discarded: deque[str] = deque(maxlen=DISCARDED_MAX)

    @property
    def is_postponed(self) -> bool:
        return self._host.clock.now() < self._postponed_until

    def dropped(self, slot: Slot) -> None:
        """Delete an object that has left its index, unless it must wait for a sweep."""
        if epoch_of(slot) >= self._first_epoch or not self.is_postponed:
            self._queue(name_in(self._custody.machine, slot))

    def discard(self, name: str) -> None:
        """Delete an upload that will never be committed. After a failed request it may appear even later."""
        self._discarded.append(name)
        self._queue(name)

    async def delete(self) -> None:
        """Delete the next queued objects. One that fails goes to the end of the queue."""
        custody = self._custody
        names = list(islice(self.queued, PROVEN_DELETIONS))  # before the proof, which covers only earlier decisions
        await custody.prove_for_change()
        owned = self._owned_prefixes()
        for name in [name for name in names if _prefix_of(name) not in owned]:  # those of an original
            names.remove(name)
            del self.queued[name]
        store = custody.store
        failure: CorgiError | None = None
        deleted = 0
        for first in range(0, len(names), DELETIONS_MAX):
            some = names[first : first + DELETIONS_MAX]
            results = await custody.jobs.together([partial(store.delete, name) for name in some])
            for name, result in zip(some, results, strict=True):
                del self.queued[name]
                if result is None:
                    deleted += 1
                    self._host.count("objects_deleted")
                else:
                    failure = result
                    self._queue(name)
            if failure is not None:
                break
        if failure is not None and not deleted:
            raise failure

    async def sweep(self, present: dict[str, Listed]) -> None:
        """Queue the orphans in a listing. It also renews the record, so that no snapshot of an idle group owns it."""
        custody = self._custody
        if self.is_postponed:
            return
        await custody.prove_for_change()
        machine = custody.machine
        decided_to = machine.objects.decided_to(machine.epoch)
        needed = await referenced(custody, self._withheld(custody.group.id))
        owned = self._owned_prefixes()
        old_ms = self._host.timekeeper.confirmed_ms() - ORPHAN_HOLDS * self._host.options.object_hold_s * 1000
        for count, one in enumerate(present.values(), 1):
            slot = slot_in(one.name)
            is_candidate = one.modified_ms <= old_ms and _prefix_of(one.name) in owned
            if is_candidate and slot is not None and slot not in needed and self._is_orphan(one.name, slot, decided_to):
                self._host.count("objects_swept")
                self._queue(one.name)
            if not count % NAMES_PER_STEP:
                await custody.jobs.pause()

    def _owned_prefixes(self) -> set[str]:
        return {self._custody.prefix, *[one.name for one in self._custody.machine.objects.prefixes if one.adopted]}

    def _is_orphan(self, name: str, slot: Slot, decided_to: Slot) -> bool:
        """Return whether an object without a reference is this cluster's, and will never get one.

        An original that has no ownership record cannot defend its uploads against a copy that has been upgraded. So
        such an object must be older than the last one that was committed before the first record.
        """
        is_own = was_owned(slot) or slot <= self._custody.ownership.adopted_to
        return is_own and (slot <= decided_to or name in self._discarded)

    def _queue(self, name: str) -> None:
        if len(self.queued) < QUEUED_MAX:
            self.queued[name] = None


def _prefix_of(name: str) -> str:
    return name.rsplit("/", 2)[0]
