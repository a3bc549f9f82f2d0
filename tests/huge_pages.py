"""Huge pages for the heaps of pytest's parallel workers. They make simulated nodes a sixth faster in a virtual machine.

Python's default allocator cannot ask for them, so the workers use its mimalloc. The programs that tests start keep the
default, as they have it for users.
"""

import os
import sysconfig

SETTINGS = {"PYTHONMALLOC": "mimalloc", "MIMALLOC_ALLOW_LARGE_OS_PAGES": "1"}


def enable_for_children() -> None:
    """Set the variables for the processes that start from now on, unless the user has chosen an allocator."""
    if sysconfig.get_config_var("WITH_MIMALLOC") and "PYTHONMALLOC" not in os.environ:
        os.environ.update(SETTINGS)


def disable_for_children() -> None:
    """Remove the variables, which this process has already read."""
    if SETTINGS.items() <= os.environ.items():
        for name in SETTINGS:
            del os.environ[name]
