"""The node's copy of the user directory in its data folder, and the file that proves access to that folder.

The copy is derived state. If it is missing or damaged, the node gets the directory from its log or its peers.
"""

import asyncio
import logging
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import crc32c
import msgspec

from corgi.base.auth.directory import EMPTY, Directory
from corgi.base.auth.tokens import RECOVERY_FILE
from corgi.server.runtime.durable import replace_file
from corgi.server.runtime.folder import USERS

RECOVERY_S = 60.0  # a recovery file that was left behind is ignored after this long
_CRC_BYTES = 4

logger = logging.getLogger("corgi.node")
_decode_directory = msgspec.msgpack.Decoder(tuple[bytes, Directory]).decode


class DirectoryFile:
    """Reads the copy at startup, and writes the newest version in a thread."""

    def __init__(self, data: Path, cluster: bytes) -> None:
        self._data = data
        self._cluster = cluster
        self._thread = ThreadPoolExecutor(1, "corgi-users")
        self._newest = self._written = EMPTY

    def read(self) -> Directory:
        """Return the stored copy, or an empty directory."""
        try:
            content = (self._data / USERS).read_bytes()
        except FileNotFoundError:
            return EMPTY
        except OSError:
            content = b""
        body = content[_CRC_BYTES:]
        if body and content[:_CRC_BYTES] == crc32c.crc32c(body).to_bytes(_CRC_BYTES):
            cluster, directory = _decode_directory(body)
            if cluster == self._cluster:
                self._newest = self._written = directory
                return directory
        logger.warning("the file %s is damaged or belongs to another cluster; it will be rebuilt", self._data / USERS)
        return EMPTY

    def store(self, directory: Directory) -> None:
        """Write a version soon. Versions that are overtaken meanwhile are skipped."""
        self._newest = directory
        self._thread.submit(self._write)

    async def close(self) -> None:
        """Finish the last write."""
        if self._newest is not self._written:
            await asyncio.wrap_future(self._thread.submit(self._write))
        self._thread.shutdown()

    def recovery_digest(self) -> bytes:
        """Return the digest that ``corgi user recover`` has just written, or empty bytes."""
        path = self._data / RECOVERY_FILE
        try:
            return bytes.fromhex(path.read_text()) if time.time() - path.stat().st_mtime < RECOVERY_S else b""
        except OSError, ValueError:
            return b""

    def _write(self) -> None:
        directory = self._newest
        if directory is self._written:
            return
        body = msgspec.msgpack.encode((self._cluster, directory))
        try:
            replace_file(self._data / USERS, crc32c.crc32c(body).to_bytes(_CRC_BYTES) + body)
        except OSError as error:
            logger.warning("the copy of the users cannot be written to %s: %s", self._data / USERS, error.strerror)
        self._written = directory
