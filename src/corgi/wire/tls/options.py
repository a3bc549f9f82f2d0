"""The TLS settings of a node. The configuration imports this module, so it must not import ``ssl``."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

lazy from corgi.wire.tls.identity import Identity, load_identity

Mode = Literal["off", "allow", "prefer", "require"]


@dataclass(frozen=True, slots=True)
class TlsOptions:
    """The mode, and the paths of the PEM files.

    In mode "allow" a node accepts TLS and plaintext, and dials in plaintext. In "prefer" it dials with TLS. In
    "require" it also refuses plaintext.
    """

    mode: Mode = "off"
    ca: str = ""
    cert: str = ""
    key: str = ""

    @property
    def dials(self) -> bool:
        """Whether connections to other nodes use TLS."""
        return self.mode in ("prefer", "require")

    def load(self, name: str = "", hosts: Iterable[str] = ()) -> Identity:
        """Load and verify the files. Raises CorgiError "invalid-configuration"."""
        return load_identity(self.ca, self.cert, self.key, name, hosts)
