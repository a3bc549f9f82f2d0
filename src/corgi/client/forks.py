"""Imports that a fork has interrupted.

The SDK imports modules when they are first used, often in its own thread. A child inherits the lock of a module that
another thread was importing, but not that thread, so its own import would wait for ever. Python has no public way to
release such a lock.
"""

import importlib
import os
import sys
import threading


def _forget_unfinished_imports() -> None:
    locks = importlib._bootstrap._module_locks  # type: ignore[attr-defined]
    for name, reference in list(locks.items()):
        lock = reference()
        if lock is not None and lock.owner not in (None, threading.get_ident()):
            del locks[name]
            sys.modules.pop(name, None)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_unfinished_imports)
