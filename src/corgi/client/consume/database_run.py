"""The module from which stores written for releases 0.1.0 and 0.2.0 import these names. New code uses ``store``."""

from corgi.client.consume.store import (
    NOT_BEGUN,
    HandlerFailedError,
    LocalStatistics,
    LocalUnit,
    Store,
    StoreTroubleError,
)

__all__ = ["NOT_BEGUN", "HandlerFailedError", "LocalStatistics", "LocalUnit", "Store", "StoreTroubleError"]
