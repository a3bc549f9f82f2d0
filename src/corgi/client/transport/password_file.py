"""A password from a file, which is read again after a refused login, so that a rotation needs no restart.

It is not read earlier, because the operator may replace the file before changing the password in the cluster.
"""

import contextlib
from dataclasses import dataclass, field
from pathlib import Path

from corgi.base.errors import CorgiError
from corgi.client.transport.profiles import read_secret


@dataclass(slots=True, unsafe_hash=True)
class PasswordFile:
    """The file, and the password that it last held. All clients of an endpoint share one."""

    path: str
    password: str = field(repr=False, compare=False)

    def reload(self) -> str:
        """Return the current password. A missing or empty file keeps the last one."""
        with contextlib.suppress(CorgiError):
            self.password = read_secret(Path(self.path))
        return self.password
