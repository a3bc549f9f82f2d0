"""A cache of encoded responses and response fragments, valid until the cluster's metadata changes."""

KEPT_BYTES_MAX = 16 * 1024 * 1024
KEY_BYTES = 100  # the overhead of an entry


class ResponseCache[K]:
    """Encoded bytes by key. The cache is cleared when ``stamp``, a summary of the cluster's state, changes."""

    def __init__(self) -> None:
        self._stamp: object = None
        self._bodies: dict[K, bytes] = {}
        self._bytes = 0

    def get(self, stamp: object, key: K) -> bytes | None:
        if stamp != self._stamp:
            self._stamp = stamp
            self._bodies.clear()
            self._bytes = 0
        return self._bodies.get(key)

    def put(self, stamp: object, key: K, body: bytes, key_bytes: int = KEY_BYTES) -> None:
        """Store bytes that were encoded under ``stamp``, unless that stamp is out of date."""
        size = len(body) + key_bytes
        if stamp != self._stamp or size > KEPT_BYTES_MAX:
            return
        if self._bytes + size > KEPT_BYTES_MAX:
            self._bodies.clear()
            self._bytes = 0
        self._bodies[key] = body
        self._bytes += size
