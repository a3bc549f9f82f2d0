"""numpy, imported on first use. A node without queue topics saves its 15 MB and 0.1 s of start-up time."""

import importlib
from typing import TYPE_CHECKING


class _Lazy:
    loaded = False

    def __getattr__(self, name: str) -> object:
        value = getattr(importlib.import_module("numpy"), name)
        setattr(self, name, value)
        _Lazy.loaded = True
        return value


if TYPE_CHECKING:
    import numpy as np
else:
    np = _Lazy()


def load() -> object:
    """Import numpy. A node does this in a thread, because it takes long enough for peers to suspect the node."""
    return np.int64


def is_loaded() -> bool:
    """Return whether ``np`` can be used without waiting for its import."""
    return _Lazy.loaded


__all__ = ["is_loaded", "load", "np"]
