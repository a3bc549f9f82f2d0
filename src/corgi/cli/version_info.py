"""Which release this is; known without loading what commands need."""

from __future__ import annotations

import sys

import corgi


def python_version() -> str:
    """As in "3.11.7"; ``platform`` tells the same, and takes as long as the rest of the command."""
    return ".".join(map(str, sys.version_info[:3]))


def release_line() -> str:
    """For people."""
    return f"corgi {corgi.__version__} (Python {python_version()})"
