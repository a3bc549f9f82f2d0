"""The detection of changed source files, for ``--reload``."""

import contextlib
import os

_IGNORED = ("__pycache__", "node_modules", "site-packages")


class SourceFiles:
    """The Python files under a folder, except those in hidden folders and virtual environments."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._versions = self._scan()

    def changed(self) -> str:
        """Return a file that was changed, added or removed since the last call, or ""."""
        earlier, self._versions = self._versions, self._scan()
        return min((path for path, _ in earlier ^ self._versions), default="")

    def _scan(self) -> set[tuple[str, int]]:
        """Return each path with the time of its last change."""
        versions = set()
        for folder, subfolders, names in os.walk(self._folder):
            subfolders[:] = [name for name in subfolders if name[0] != "." and name not in _IGNORED]
            for path in [os.path.join(folder, name) for name in names if name.endswith(".py") and name[0] != "."]:
                with contextlib.suppress(OSError):  # an editor is replacing it
                    versions.add((path, os.stat(path).st_mtime_ns))
        return versions
