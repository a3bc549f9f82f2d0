"""The demos' connection to their cluster."""

from contextlib import AbstractAsyncContextManager

import corgi

TIMEOUT_S = 300.0  # only ends a demo that would otherwise hang


def connect(servers: str) -> AbstractAsyncContextManager[corgi.Corgi]:
    """Connect with timeouts that a slow or busy machine does not reach."""
    return corgi.connect(servers, connect_timeout=TIMEOUT_S, request_timeout=TIMEOUT_S, publish_timeout=TIMEOUT_S)
