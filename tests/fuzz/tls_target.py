"""Fuzz targets for connection URLs, invitation files, and unauthenticated bytes sent to a TLS port."""

import asyncio
import contextlib
import functools
import ssl
import tempfile
from pathlib import Path
from typing import Any

from corgi.client.transport.endpoint import resolve
from corgi.wire.tls import certificates
from corgi.wire.tls.contexts import accepting_context
from corgi.wire.tls.layer import TlsLayer

URL = b"corgis://ann:p%40ss@a.example:7450,[::1]:7451?ca=ca.crt&cert=me.crt"
INVITATION = (
    b'{"seeds": "a:1", "token": "t", "address": "d:1", "label": "", "files": '
    b'{"ca.crt": "", "corgi.toml": "", "corgi.service": "", "node.crt": "", "node.key": ""}}'
)


def parse_url(data: bytes) -> None:
    resolve(data.decode(errors="replace"))


def client_hellos() -> list[bytes]:
    outgoing = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), outgoing, False, "a.example").do_handshake()
    return [outgoing.read()]


def accept(data: bytes) -> None:
    """No replayed or altered handshake succeeds, and no byte of one reaches the inner protocol."""
    inner, secured = _Inner(), []
    layer = TlsLayer(inner, _context(), secured=secured.append)
    layer.connection_made(_Socket())
    for start in range(0, len(data), 100):
        piece = data[start : start + 100]
        layer.get_buffer(-1)[: len(piece)] = piece
        layer.buffer_updated(len(piece))
        if data[0] != 0x16:
            return  # plaintext, which the layer has handed over
    assert not secured
    assert not inner.received


@functools.cache
def _context() -> ssl.SSLContext:
    authority, key = certificates.Authority.create("CA"), certificates.new_key()
    certificate = authority.sign("node", key.public_key(), ["a.example"])
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "node.pem")
        path.write_text(certificates.certificate_text(certificate) + certificates.key_text(key))
        return accepting_context("", str(path), str(path))


class _Inner(asyncio.BufferedProtocol):
    received = 0

    def get_buffer(self, sizehint: int) -> bytearray:
        return bytearray(100)

    def buffer_updated(self, nbytes: int) -> None:
        self.received += nbytes


class _Socket(asyncio.Transport):
    def is_closing(self) -> bool:
        return False

    def write(self, data: Any) -> None: ...

    def abort(self) -> None: ...

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None: ...
