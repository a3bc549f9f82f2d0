"""The locations that hold backups or old messages: a folder, or a prefix in a bucket.

All methods block and are thread-safe.

Invariant: an object is either absent or complete, and it is durable when ``put`` returns.
"""

import contextlib
import os
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

from corgi.base.batches.objects import Listed, Span
from corgi.base.errors import CorgiError
from corgi.broker.paxos_groups.object_stores import REQUEST_S, SLOWEST_BYTES_PER_S
from corgi.server.backup.bucket_clients import PARAMETERS
from corgi.server.backup.buckets import PATIENT, BucketStore, Patience
from corgi.server.runtime.durable import UNFINISHED, make_folder, replace_file, sync_folder

IMPATIENT = Patience(REQUEST_S, SLOWEST_BYTES_PER_S, retry_s=0.0)  # a node retries by itself


class Store(Protocol):
    """Objects by name. Every method raises CorgiError "backup-store-failed"."""

    location: str

    def exists(self) -> bool:
        """Return whether the folder exists, or the prefix has any object."""
        ...

    def put(self, name: str, content: bytes) -> None: ...

    def get(self, name: str, span: Span | None = None) -> bytes:
        """Return an object, or what it has of a span. Raises CorgiError "backup-damaged" if it is missing."""
        ...

    def replace(self, name: str, old: bytes | None, new: bytes) -> bool:
        """Store ``new`` if the object is ``old``, or absent for None. That is atomic where the store supports it."""
        ...

    def sizes(self, folder: str) -> dict[str, int]:
        """Return the size of each object below ``folder``, by name."""
        ...

    def listing(self, folder: str) -> list[Listed]:
        """Return the objects below ``folder``, and what interrupted writes have left there."""
        ...

    def delete(self, name: str) -> None: ...


def open_store(location: str, *, endpoint: str = "", patience: Patience = PATIENT) -> Store:
    """Return the store for a folder or for the URL of a bucket. Raises CorgiError "invalid-argument"."""
    scheme, is_url, _ = location.partition("://")
    if is_url and scheme in PARAMETERS:
        return BucketStore(location, endpoint, patience)
    if is_url or not location:
        what = f"a location is a folder, or starts with s3://, gs:// or az://, not {scheme + is_url!r}"
        raise CorgiError("invalid-argument", what)
    if endpoint:
        raise CorgiError("invalid-argument", "--endpoint applies only to s3://, gs:// and az:// locations")
    return FolderStore(location)


def open_node_store(location: str) -> Store:
    """Like ``open_store``, but a request ends at about the time when a node gives up on it."""
    return open_store(location, patience=IMPATIENT)


class FolderStore:
    """A folder. Its files are readable only by their owner, because a backup contains credentials."""

    def __init__(self, location: str) -> None:
        self.location = location
        self._root = Path(location)

    def exists(self) -> bool:
        with self._errors():
            return self._root.exists()

    def put(self, name: str, content: bytes) -> None:
        path = self._root / name
        with self._errors():
            self._make_parent(path)
            beside = _beside(path)
            try:
                replace_file(path, content, beside)
            finally:
                beside.unlink(missing_ok=True)

    def get(self, name: str, span: Span | None = None) -> bytes:
        with self._errors():
            try:
                with (self._root / name).open("rb") as file:
                    file.seek(span.start if span else 0)
                    return file.read(span.stop - span.start if span else -1)
            except FileNotFoundError:
                raise CorgiError("backup-damaged", f"{name} is missing from {self.location}") from None

    def replace(self, name: str, old: bytes | None, new: bytes) -> bool:
        """Creation is atomic wherever there are hard links. An update is atomic among those who share locks."""
        path = self._root / name
        with self._errors():
            if _contents(path) != old:
                return False
            self._make_parent(path)
            with _locked(path.parent):
                if _contents(path) != old:
                    return False
                if old is None:
                    return _create(path, new)
                self.put(name, new)
                return True

    def sizes(self, folder: str) -> dict[str, int]:
        return {one.name: one.size for one in self.listing(folder) if not one.name.endswith(UNFINISHED)}

    def listing(self, folder: str) -> list[Listed]:
        def refuse(error: OSError) -> None:
            if not isinstance(error, FileNotFoundError):
                raise error

        found: list[Listed] = []
        with self._errors():
            paths = [Path(at, name) for at, _, names in os.walk(self._root / folder, onerror=refuse) for name in names]
            for path in paths:
                with contextlib.suppress(FileNotFoundError):  # it has been deleted meanwhile
                    facts = path.stat()
                    found.append(
                        Listed(path.relative_to(self._root).as_posix(), facts.st_size, int(facts.st_mtime * 1000))
                    )
        return found

    def delete(self, name: str) -> None:
        with self._errors():
            (self._root / name).unlink(missing_ok=True)

    def _make_parent(self, path: Path) -> None:
        for folder in (self._root, path.parent):
            if not folder.is_dir():
                make_folder(folder)

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise CorgiError("backup-store-failed", f"the folder {self.location} cannot be used: {error}") from None


def _beside(path: Path) -> Path:
    """Return a name for an unfinished write. It is random, because machines may share the folder."""
    return path.with_name(f"{path.name}.{secrets.token_hex(4)}{UNFINISHED}")


def _contents(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def _create(path: Path, content: bytes) -> bool:
    """Write a file unless it exists, and return whether it has this content."""
    written = _beside(path)
    try:
        replace_file(written, content)
        try:
            os.link(written, path)
        except FileExistsError:
            return _contents(path) == content  # NFS reports this too if it had to repeat a successful request
        except OSError:  # the file system has no hard links
            written.rename(path)
    finally:
        written.unlink(missing_ok=True)
    sync_folder(path.parent)
    return True


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Lock a folder, if its file system can. A network file system may lock it only on this machine."""
    import fcntl  # Windows lacks it, and can still read backups

    descriptor = os.open(folder, os.O_RDONLY)
    try:
        with contextlib.suppress(OSError):
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
