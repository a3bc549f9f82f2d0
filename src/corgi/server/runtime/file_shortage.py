"""Waiting for a free file descriptor in a worker thread, so that a shortage is not mistaken for a damaged file."""

import time
from collections.abc import Callable

from corgi.server.runtime.client_limit import FILES_RETRY_S, NO_FILES


def despite_shortage[T](
    operation: Callable[[], T], given_up: Callable[[], bool], close_files: Callable[[], None] = lambda: None
) -> T:
    """Repeat ``operation`` for as long as it finds no free descriptor, unless ``given_up``. Raises its other errors.

    ``close_files`` is called before each wait, to free the descriptors that the caller can do without.
    """
    while True:
        try:
            return operation()
        except OSError as error:
            if error.errno not in NO_FILES or given_up():
                raise
        close_files()
        time.sleep(FILES_RETRY_S)
