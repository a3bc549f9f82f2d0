"""The backups in one location: listing, reading, verifying and pruning. Nothing here needs a running cluster."""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import NamedTuple

from corgi.base.cluster.command import check_value
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Slot
from corgi.core.state.machine import Machine
from corgi.server.backup import layout
from corgi.server.backup.layout import GroupBackup, Manifest, PackIndex, Stored
from corgi.server.backup.stores import Store

Advance = Callable[[int], None]  # receives the number of bytes just processed


class Listing(NamedTuple):
    """The finished backups, oldest first, and the error of each manifest that cannot be read, by name."""

    backups: list[Manifest]
    unreadable: dict[str, CorgiError]


class Archive:
    """Reads a store, and verifies everything that it returns. Raises the errors of ``Store`` and ``layout``."""

    def __init__(self, store: Store, advance: Advance = lambda _: None) -> None:
        self.store = store
        self._advance = advance
        self._intact: set[Stored] = set()

    def listing(self) -> Listing:
        found = Listing([], {})
        for name in sorted(name for name in self.store.sizes(layout.MANIFESTS) if name.endswith(".json")):
            try:
                found.backups.append(layout.decode_manifest(name, self.store.get(name)))
            except CorgiError as error:
                if error.code == "backup-store-failed":
                    raise
                found.unreadable[name] = error
        found.backups.sort(key=lambda manifest: manifest.cut)
        return found

    def select(self, backup_id: str | None) -> Manifest:
        """Return a backup, by default the newest. An unreadable newest one is an error. Raises "unknown-backup"."""
        backups, unreadable = self.listing()
        if backup_id is not None:
            wanted = layout.manifest_name(backup_id)
            backups = [manifest for manifest in backups if manifest.id == backup_id]
        else:
            wanted = max([*unreadable, *(layout.manifest_name(manifest.id) for manifest in backups)], default="")
        if wanted in unreadable:
            raise unreadable[wanted]
        if not backups:
            what = "complete backup" if backup_id is None else f"backup {backup_id!r}"
            raise CorgiError("unknown-backup", f"{self.store.location} has no {what}")
        return backups[-1]

    def newest_complete(self, cluster: str) -> Manifest:
        """Return the newest complete backup of a cluster that has backups. Raises CorgiError "backup-incomplete"."""
        backups = [manifest for manifest in self.listing().backups if manifest.cluster == cluster]
        for manifest in reversed(backups):
            if manifest.complete:
                return manifest
        what = f"every backup of cluster {cluster} in {self.store.location} is incomplete"
        raise CorgiError("backup-incomplete", what, hint=f"to restore the newest anyway, add --id {backups[-1].id}")

    def state(self, manifest: Manifest, part: GroupBackup) -> Machine:
        """Return a group's state."""
        first_groups = manifest.groups + manifest.memory_groups
        return layout.decode_state(self._read(part.snapshot), part.group, part.slot, first_groups)

    def values(self, part: GroupBackup, live: set[Slot]) -> Iterator[tuple[Slot, memoryview]]:
        """Yield each live value of a group once, and then check that none was missing."""
        missing = live.difference(part.lost)
        for stored in part.indexes:
            index = self._index(stored)
            for slot, value in index.values(self._read(index.pack)):
                if slot in missing:
                    missing.remove(slot)
                    try:
                        check_value(value)
                    except CorgiError as error:
                        raise CorgiError("backup-damaged", f"{index.pack.name}: {error.message}") from None
                    yield slot, value
        if missing:
            what = f"{len(missing)} values of Paxos group {part.group} are in no pack, such as slot {min(missing)}"
            raise CorgiError("backup-damaged", what)

    def verify(self, manifest: Manifest) -> list[str]:
        """Read everything that a restore would read. Return the first problem of each damaged Paxos group."""
        problems = []
        for part in manifest.parts:
            try:
                for _ in self.values(part, layout.live_slots(self.state(manifest, part))):
                    pass
            except CorgiError as error:
                if error.code != "backup-damaged":
                    raise
                problems.append(error.message)
        return problems

    def prune(self, keep: int, *, accept_loss: bool = False) -> tuple[list[Manifest], int]:
        """Delete all but the newest ``keep`` backups of each cluster. Return them and the bytes freed.

        A damaged backup displaces none, and an incomplete one never a complete one. Objects that are newer than the
        newest backup stay, because a running or interrupted backup needs them.

        Raises:
            CorgiError: "backup-damaged" if the backup that a restore would choose is damaged. "backup-incomplete" if
                only a backup that would be deleted has some messages, unless ``accept_loss`` is set.
        """
        backups, unreadable = self.listing()
        for name, error in unreadable.items():
            is_newer = error.code == "unsupported-version"
            remedy = "prune with that release" if is_newer else f"remove {name} if it is not needed"
            raise CorgiError(error.code, error.message, hint=f"nothing was deleted; {remedy}")
        if not backups:
            raise CorgiError("unknown-backup", f"{self.store.location} has no complete backup")
        sizes = self.store.sizes(layout.GROUPS)
        deleted, needed = self._outdated(backups, keep, sizes)
        for cluster in sorted({manifest.cluster for manifest in deleted}):
            kept = [one for one in backups if one.cluster == cluster and one not in deleted]
            if not any(one.complete for one in kept):
                self._check_intact(kept[-1])
            if not accept_loss:
                self._check_no_last_copy(kept, [one for one in deleted if one.cluster == cluster])
        for manifest in deleted:
            self.store.delete(layout.manifest_name(manifest.id))
        freed = 0
        for name, size in sizes.items():
            cut = layout.cut_of(name)
            if name not in needed and cut is not None and cut < backups[-1].cut:
                self.store.delete(name)
                freed += size
        return deleted, freed

    def _outdated(self, backups: list[Manifest], keep: int, sizes: dict[str, int]) -> tuple[list[Manifest], set[str]]:
        """Return the backups that newer, verified ones displace, and the names of the objects that the others need."""
        counts = Counter(manifest.cluster for manifest in backups)
        newer: Counter[str] = Counter()
        newer_whole: Counter[str] = Counter()
        outdated: list[Manifest] = []
        needed: set[str] = set()
        for manifest in reversed(backups):
            displacing = newer_whole if manifest.complete else newer
            if displacing[manifest.cluster] >= keep:
                outdated.append(manifest)
                continue
            objects = self._objects(manifest)
            needed.update(stored.name for stored in objects)
            if counts[manifest.cluster] <= keep:
                continue
            if manifest.complete and not newer_whole[manifest.cluster]:
                self._check_intact(manifest)
            if all(sizes.get(stored.name) == stored.size and self._is_intact(stored) for stored in objects):
                newer[manifest.cluster] += 1
                newer_whole[manifest.cluster] += manifest.complete
        return outdated, needed

    def _check_intact(self, manifest: Manifest) -> None:
        if problems := self.verify(manifest):
            what = f"nothing was deleted, because the backup {manifest.id} is damaged: {'; '.join(problems)}"
            raise CorgiError("backup-damaged", what, hint="take a new backup, and prune again")

    def _is_intact(self, stored: Stored) -> bool:
        """Check an object's checksum. Backups share objects, so one that was intact is not downloaded again."""
        try:
            if stored not in self._intact:
                self._read(stored)
        except CorgiError as error:
            if error.code != "backup-damaged":
                raise
        return stored in self._intact

    def _check_no_last_copy(self, kept: list[Manifest], deleted: list[Manifest]) -> None:
        """Refuse to delete a backup with a value that the newest one lacks, unless a kept one has it too."""
        for lacking in kept[-1].parts:
            lost = set(lacking.lost)
            for manifest in kept[:-1]:
                lost -= self._contained(manifest, lacking.group, lost)
            for manifest in deleted:
                if self._contained(manifest, lacking.group, lost):
                    what = f"nothing was deleted, because only {manifest.id} has messages that the newer backups lack"
                    hint = "restore it to get them back, or give them up with --accept-loss"
                    raise CorgiError("backup-incomplete", what, hint=hint)

    def _contained(self, manifest: Manifest, group: GroupId, slots: set[Slot]) -> set[Slot]:
        """Return those of these values that a backup has."""
        for part in manifest.parts:
            if part.group == group and (wanted := slots.difference(part.lost)):
                return wanted & layout.live_slots(self.state(manifest, part))
        return set()

    def _objects(self, manifest: Manifest) -> list[Stored]:
        indexes = [stored for part in manifest.parts for stored in part.indexes]
        return [*(part.snapshot for part in manifest.parts), *indexes, *(self._index(one).pack for one in indexes)]

    def _index(self, stored: Stored) -> PackIndex:
        return layout.decode_index(stored.name, self._read(stored))

    def _read(self, stored: Stored) -> bytes:
        content = stored.check(self.store.get(stored.name))
        self._intact.add(stored)
        self._advance(len(content))
        return content
