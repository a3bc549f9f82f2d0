"""Taking a backup: copying a cut into a store, except for the values that the store already has.

If a node fails meanwhile, a new cut is taken, and the packs uploaded so far are reused like those of an earlier backup.

Invariants:

- The manifest is written last, after a listing has shown every object that it needs.
- An object that cannot be read is omitted only on request, and the manifest then shows it.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field

from corgi.base.batches.objects import is_object
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Slot
from corgi.base.limits import MIB
from corgi.client.tasks import start_task
from corgi.client.transport.shell import Shell
from corgi.core.state.machine import Machine
from corgi.server.backup import layout, memory_groups
from corgi.server.backup.archive import Archive
from corgi.server.backup.layout import GroupBackup, Manifest, PackIndex, Stored
from corgi.server.backup.source import Cut
from corgi.server.backup.stores import Store
from corgi.wire.backup_messages import PAUSE_MS, READ_SLOTS_MAX, CutPart

PACK_BYTES = 16 * MIB
REUSED_SHARE = 0.25  # a pack with a smaller live share is uploaded again, so that pruning can delete it
GROUPS_AT_ONCE = 4
CUTS_MAX = 5
MEMORY_CUTS_MAX = 2  # a node omits the memory groups from a cut that has failed several times
OUTAGE_S = 45.0  # how long a backup waits for the nodes' object store
OUTAGE_POLL_S = 1.0


@dataclass(slots=True)
class Progress:
    """The state of a running backup. ``values`` and ``copied`` count the values that the current cut must upload."""

    values: int = 0
    copied: int = 0
    uploaded_bytes: int = 0
    cuts: int = 0
    paused_ms: float = 0.0  # the longest pause of writes
    damaged: dict[str, str] = field(default_factory=dict)  # why each stored object could not be reused, by name


@dataclass(slots=True)
class _Plan:
    """One group of a cut: the objects that it refers to so far, and the slots left to copy."""

    part: CutPart
    level: int
    snapshot: Stored
    slots: list[Slot]
    indexes: list[Stored] = field(default_factory=list)
    packs: list[Stored] = field(default_factory=list)
    lost: list[Slot] = field(default_factory=list)
    omitted: list[Slot] = field(default_factory=list)
    failure: str = ""  # why the latest unreadable object was unreadable


class Upload:
    """One run of a backup.

    Args:
        full: Reuse nothing from earlier runs.
        verify: Download each pack before reusing it, and check its checksum. Otherwise only its size is checked.
        allow_incomplete: Omit the objects that the nodes cannot read for OUTAGE_S, instead of failing.
        memory: The memory groups that have topics. If the cut lacks one, the backup is marked as incomplete.
        pause_ms: The longest pause of writes per attempt at a cut.
        report: Called with ``progress`` whenever it changes.
    """

    def __init__(
        self,
        shell: Shell,
        store: Store,
        *,
        full: bool = False,
        verify: bool = True,
        allow_incomplete: bool = False,
        memory: Collection[GroupId] = (),
        pause_ms: int = PAUSE_MS,
        report: Callable[[Progress], None] = lambda _: None,
    ) -> None:
        self._shell = shell
        self._store = store
        self._full = full
        self._verify = verify
        self._allow_incomplete = allow_incomplete
        self._intact: set[Stored] = set()  # packs that this run has written or verified
        self._memory = frozenset(memory)
        self._pause_ms = pause_ms
        self._report = report
        self._own_cuts: set[int] = set()
        self._turns = asyncio.Semaphore(GROUPS_AT_ONCE)
        self.progress = Progress()

    async def run(self) -> Manifest:
        """Take the backup. Raises CorgiError "backup-incomplete", and the errors of ``Cut`` and ``Store``."""
        earlier = (await asyncio.to_thread(Archive(self._store).listing)).backups
        while True:
            cut = await Cut.take(self._shell, self._pause_ms)
            self._own_cuts.add(cut.taken.cut)
            self.progress.cuts += 1
            self.progress.paused_ms = max(self.progress.paused_ms, cut.taken.paused_us / 1000)
            keeping = start_task(cut.keep())
            try:
                if not self._unavailable(cut) or self.progress.cuts >= MEMORY_CUTS_MAX:
                    return await self._copy(cut, earlier)
            except ExceptionGroup as errors:
                error = errors.exceptions[0]
                interrupted = isinstance(error, CorgiError) and error.code == "backup-interrupted"
                if not interrupted or self.progress.cuts >= CUTS_MAX:
                    raise error from None
            finally:
                keeping.cancel()
                await cut.release()

    def _unavailable(self, cut: Cut) -> tuple[GroupId, ...]:
        """Return the memory groups with topics that a cut lacks."""
        return tuple(sorted(self._memory.difference([part.group for part in cut.taken.parts])))

    async def _copy(self, cut: Cut, earlier: list[Manifest]) -> Manifest:
        sizes = await asyncio.to_thread(self._store.sizes, layout.GROUPS)
        async with asyncio.TaskGroup() as tasks:
            planning = [tasks.create_task(self._plan(cut, part, earlier, sizes)) for part in cut.taken.parts]
        plans = [task.result() for task in planning]
        self.progress.values, self.progress.copied = sum(len(plan.slots) for plan in plans), 0
        self._report(self.progress)
        async with asyncio.TaskGroup() as tasks:
            for plan in plans:
                tasks.create_task(self._copy_values(cut, plan))
        return await asyncio.to_thread(self._commit, cut, plans)

    async def _plan(self, cut: Cut, part: CutPart, earlier: list[Manifest], sizes: dict[str, int]) -> _Plan:
        def plan(content: bytes) -> _Plan:
            machine = layout.decode_state(content, part.group, part.slot, cut.taken.groups + cut.taken.memory_groups)
            if cut.taken.groups <= part.group < machine.groups:
                machine = memory_groups.without_messages(machine)
                content = memory_groups.encode_state(machine)
            name = layout.object_name(part.group, cut.taken.cut, ".snapshot")
            made = _Plan(part, machine.level, self._put(name, content), [])
            missing = layout.live_slots(machine)
            for stored, index in self._reusable(machine, earlier, sizes):
                live = sum(n for slot, n in zip(index.slots, index.lengths, strict=True) if slot in missing)
                if live >= REUSED_SHARE * index.pack.size and self._is_intact(index.pack, sizes):
                    missing.difference_update(index.slots)
                    made.indexes.append(stored)
                    made.packs.append(index.pack)
            made.slots = sorted(missing)
            return made

        async with self._turns:
            made = await asyncio.to_thread(plan, await cut.snapshot(part))
        self.progress.uploaded_bytes += made.snapshot.size
        return made

    def _reusable(
        self, machine: Machine, earlier: list[Manifest], sizes: dict[str, int]
    ) -> Iterator[tuple[Stored, PackIndex]]:
        """Yield the packs that are known to come from this group's log: from its last backup, or from later cuts."""
        cuts = self._own_cuts if self._full else set(machine.backups.cuts)
        last = next((manifest for manifest in reversed(earlier) if manifest.cut in cuts), None)
        later = {cut for cut in cuts if last is None or cut > last.cut}
        parts = [part for part in (last.parts if last else ()) if part.group == machine.group]
        names = {stored.name for part in parts for stored in part.indexes}
        folder = f"{layout.GROUPS}/{machine.group}/"
        names |= {n for n in sizes if n.startswith(folder) and n.endswith(layout.INDEX) and layout.cut_of(n) in later}
        for name in sorted(names, reverse=True):
            with self._skipping_damaged(name):
                content = self._store.get(name)
                yield Stored.of(name, content), layout.decode_index(name, content)

    def _is_intact(self, pack: Stored, sizes: dict[str, int]) -> bool:
        if sizes.get(pack.name) == pack.size and (not self._verify or pack in self._intact):
            return True
        with self._skipping_damaged(pack.name):
            pack.check(self._store.get(pack.name))
            self._intact.add(pack)
        return pack.name not in self.progress.damaged

    @contextlib.contextmanager
    def _skipping_damaged(self, name: str) -> Iterator[None]:
        """Record and suppress damage to a stored object. Its values are then uploaded again."""
        try:
            yield
        except CorgiError as error:
            if error.code != "backup-damaged":
                raise
            self.progress.damaged[name] = error.message

    async def _copy_values(self, cut: Cut, plan: _Plan) -> None:
        """Copy a group's values. Repeat the unreadable objects until none has become readable for OUTAGE_S."""
        clock = asyncio.get_running_loop().time
        left = await self._copy_readable(cut, plan, plan.slots)
        deadline = clock() + OUTAGE_S
        while left and clock() < deadline:
            await asyncio.sleep(OUTAGE_POLL_S)
            before = len(left)
            left = await self._copy_readable(cut, plan, left)
            if len(left) < before:
                deadline = clock() + OUTAGE_S
        if left and not self._allow_incomplete:
            what = f"no backup was made, because old messages could not be read for {OUTAGE_S:.0f} s: {plan.failure}"
            hint = "see: corgi store status; to back up everything else, add --allow-incomplete"
            raise CorgiError("backup-incomplete", what, hint=hint)
        plan.omitted = left

    async def _copy_readable(self, cut: Cut, plan: _Plan, slots: list[Slot]) -> list[Slot]:
        """Copy values, and return the slots that are left. Only an incomplete backup passes an unreadable object."""
        left: list[Slot] = []
        async with self._turns:
            pack: dict[Slot, memoryview] = {}
            at = size = 0
            while at < len(slots):
                values = await self._read(cut, plan, slots[at : at + READ_SLOTS_MAX])
                taken = slots[at : at + len(values)]
                if not values:
                    taken = slots[at : at + 1] if self._allow_incomplete else slots[at:]
                    left += taken
                for slot, value in zip(taken, values, strict=False):
                    if value:
                        pack[slot] = value
                    else:
                        plan.lost.append(slot)
                at += len(taken)
                size += sum(map(len, values))
                if pack and (size >= PACK_BYTES or at == len(slots)):
                    await asyncio.to_thread(self._put_pack, cut.taken.cut, plan, pack)
                    self.progress.uploaded_bytes += size + plan.indexes[-1].size
                    pack, size = {}, 0
                self.progress.copied += len(values)
                self._report(self.progress)
        return left

    async def _read(self, cut: Cut, plan: _Plan, slots: list[Slot]) -> list[memoryview]:
        """Return the values of the first slots, or none if the first is an object that cannot be read just now."""
        try:
            values = await cut.values(plan.part, slots)
        except CorgiError as error:
            if error.code != "object-unavailable":
                raise
            plan.failure = error.message
            return []
        return values

    def _put_pack(self, cut: int, plan: _Plan, values: dict[Slot, memoryview]) -> None:
        stem = layout.object_name(plan.part.group, cut, f"-{len(plan.packs)}")
        pack = self._put(f"{stem}.pack", b"".join(values.values()))
        index = PackIndex(pack, list(values), [len(value) for value in values.values()])
        plan.indexes.append(self._put(stem + layout.INDEX, layout.encode_index(index)))
        plan.packs.append(pack)
        self._intact.add(pack)

    def _put(self, name: str, content: bytes) -> Stored:
        self._store.put(name, content)
        return Stored.of(name, content)

    def _commit(self, cut: Cut, plans: list[_Plan]) -> Manifest:
        needed = [stored for plan in plans for stored in (plan.snapshot, *plan.indexes, *plan.packs)]
        sizes = self._store.sizes(layout.GROUPS)
        for stored in needed:
            if sizes.get(stored.name) != stored.size:
                what = f"{stored.name} was deleted or changed in {self._store.location} during the backup"
                raise CorgiError("backup-store-failed", what, hint="run the backup again, and do not prune meanwhile")
        taken = cut.taken
        manifest = Manifest(
            cut=taken.cut,
            time_ms=taken.time_ms,
            cluster=taken.cluster,
            groups=taken.groups,
            memory_groups=taken.memory_groups,
            level=max(plan.level for plan in plans),
            size=sum(stored.size for stored in needed),
            uploaded=self.progress.uploaded_bytes,
            parts=tuple(
                GroupBackup(
                    plan.part.group,
                    plan.part.slot,
                    plan.snapshot,
                    tuple(sorted(plan.indexes, key=_age)),
                    lost=(*plan.lost, *plan.omitted),
                    declared=tuple(filter(is_object, plan.lost)),
                )
                for plan in plans
            ),
            unavailable=self._unavailable(cut),
        )
        self._store.put(layout.manifest_name(manifest.id), layout.encode_manifest(manifest))
        return manifest


def _age(stored: Stored) -> tuple[int, int, str]:
    """Order packs as they were written, so that a restored log is read sequentially."""
    return layout.cut_of(stored.name) or 0, len(stored.name), stored.name
