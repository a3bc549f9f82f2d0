"""Version strings, available without loading the command machinery."""

import sys

import corgi


def python_version() -> str:
    """Return a version such as "3.11.7". Importing ``platform`` would double the command's run time."""
    return ".".join(map(str, sys.version_info[:3]))


def release_line() -> str:
    """Return the line that ``corgi version`` prints."""
    return f"corgi {corgi.__version__} (Python {python_version()})"
