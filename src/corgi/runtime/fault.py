"""Conversion of unexpected exceptions to InvariantError."""

from __future__ import annotations

import logging
import traceback
from pathlib import Path

from corgi.base.errors import InvariantError

logger = logging.getLogger("corgi.node")


def fault_of(error: Exception) -> InvariantError:
    """Return an InvariantError that names the exception and its location. The traceback is logged at debug level."""
    logger.debug("traceback of the internal error", exc_info=error)
    frames = traceback.extract_tb(error.__traceback__)
    place = f"{Path(frames[-1].filename).name}:{frames[-1].lineno}" if frames else "?"
    return InvariantError(f"{type(error).__name__} at {place}: {error}")
