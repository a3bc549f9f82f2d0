"""The files in which ``corgi login`` keeps the tokens for one cluster.

Invariants: only the owner can read them, a reader never sees half a file, and every writer of tokens holds the lock.
"""

import contextlib
import hashlib
import json
import os
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from corgi.base.errors import CorgiError
lazy from corgi.client.transport.provider_http import provider_timeout_s

LOCK_WAIT_S = 5.0  # in addition to the time for a request to the provider
_LOCK_POLL_S = 0.02
_NAME_CHARACTERS = 32
_OTHERS = 0o077


def logins_folder() -> Path:
    """Return the folder of all saved logins. It may not exist."""
    state = os.environ.get("XDG_STATE_HOME") or "~/.local/state"
    return Path(os.path.expanduser(state)) / "corgi" / "logins"


@dataclass(frozen=True, slots=True)
class LoginFiles:
    """The files of one login. Methods raise CorgiError "invalid-configuration" if they cannot be used.

    Attributes:
        tokens: The file with the tokens.
    """

    tokens: Path

    @classmethod
    def of(cls, cluster: Mapping[str, object]) -> LoginFiles:
        """Return the files for a description of a cluster. Any other description has other files."""
        name = hashlib.sha256(json.dumps(cluster, sort_keys=True).encode()).hexdigest()[:_NAME_CHARACTERS]
        return cls(logins_folder() / f"{name}.tokens")

    @property
    def provider(self) -> Path:
        """The file with the provider's settings. It has no secret, and outlasts a logout."""
        return self.tokens.with_suffix(".provider")

    def has_tokens(self) -> bool:
        return os.path.exists(self.tokens)

    def create_folder(self) -> None:
        """Create the folder, or check that the existing one is private."""
        folder = self.tokens.parent
        with _reported(folder):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            _check_folder(folder)

    def read(self, path: Path, *, must_be_private: bool = True) -> dict[str, Any] | None:
        """Return the object in one of the files, None if it is absent, or an empty object if it is damaged."""
        with _reported(path):
            try:
                with path.open("rb") as file:
                    if must_be_private:
                        _check_folder(path.parent)
                        _check_private(path, os.fstat(file.fileno()), "run corgi logout, and then corgi login")
                    document = json.load(file)
            except FileNotFoundError:
                return None
            except ValueError, RecursionError:
                return {}
        return document if isinstance(document, dict) else {}

    def write(self, path: Path, document: Mapping[str, object]) -> None:
        """Replace one of the files. The caller holds the lock."""
        unfinished = self._unfinished
        with _reported(path):
            unfinished.unlink(missing_ok=True)
            with open(unfinished, "x", encoding="utf-8", opener=_open_private) as file:
                json.dump(document, file)
                file.flush()
                os.fsync(file.fileno())
            unfinished.replace(path)

    def delete_tokens(self) -> None:
        with _reported(self.tokens):
            self.tokens.unlink(missing_ok=True)
            self._unfinished.unlink(missing_ok=True)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Exclude other threads and processes. Raises CorgiError "timeout" if one of them keeps the lock."""
        path = self.tokens.with_suffix(".lock")
        deadline = time.monotonic() + LOCK_WAIT_S + provider_timeout_s()
        with _reported(path), open(path, "ab", opener=_open_private) as file:
            while not _try_lock(file.fileno()):
                if time.monotonic() >= deadline:
                    hint = "end the corgi command that is suspended, or try again"
                    raise CorgiError("timeout", f"another process keeps {path} locked", hint=hint)
                time.sleep(_LOCK_POLL_S)
            try:
                yield
            finally:
                _unlock(file.fileno())  # closing is not enough if the process has forked

    @property
    def _unfinished(self) -> Path:
        return self.tokens.with_suffix(".new")


@contextlib.contextmanager
def _reported(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        message = f"the saved login {path} cannot be used: {error.strerror}"
        raise CorgiError("invalid-configuration", message, hint="XDG_STATE_HOME selects another folder") from None


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _check_folder(folder: Path) -> None:
    _check_private(folder, folder.stat(), f"run chmod 700 {folder}")


def _check_private(path: Path, status: os.stat_result, hint: str) -> None:
    if sys.platform == "win32":  # it has no such modes, and a user's folder is private
        return
    if status.st_uid != os.geteuid():
        raise CorgiError("invalid-configuration", f"{path} belongs to another user", hint="run corgi as that user")
    if status.st_mode & _OTHERS:
        raise CorgiError("invalid-configuration", f"other users have access to {path}, so it is not used", hint=hint)


if sys.platform == "win32":
    import msvcrt

    def _try_lock(descriptor: int) -> bool:
        try:
            msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        except PermissionError:
            return False
        return True

    def _unlock(descriptor: int) -> None:
        msvcrt.locking(descriptor, msvcrt.LK_UNLCK, 1)

else:

    def _try_lock(descriptor: int) -> bool:
        import fcntl  # only a saved login needs it

        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def _unlock(descriptor: int) -> None:
        import fcntl

        fcntl.flock(descriptor, fcntl.LOCK_UN)
