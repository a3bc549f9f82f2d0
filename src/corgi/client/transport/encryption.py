"""Puts a client's connections behind TLS."""

import logging
import ssl
from functools import partial

from corgi.base.errors import CorgiError
from corgi.client.transport.connection import Connection
from corgi.client.transport.endpoint import TLS
from corgi.wire.tls.contexts import Reloading, dialling_context
from corgi.wire.tls.layer import TlsLayer
from corgi.wire.tls.verification import check_client_certificate

logger = logging.getLogger("corgi.client")


class Encryption:
    """The TLS context of one client. The constructor raises CorgiError "invalid-configuration" for an unusable file."""

    def __init__(self, tls: TLS) -> None:
        settings = tls.settings()
        ca, cert, key = files = [settings.get(name, "") for name in ("ca", "cert", "key")]
        self._server_name = settings.get("server_name", "")

        def check(_new: ssl.SSLContext, _old: ssl.SSLContext) -> None:
            if cert:
                check_client_certificate(cert, key)

        self._context = Reloading(files, partial(dialling_context, ca, cert, key), check)
        try:
            self._context.value.wrap_bio(
                ssl.MemoryBIO(), ssl.MemoryBIO(), server_hostname=self._server_name or "localhost"
            )
        except ValueError, TypeError:
            raise CorgiError("invalid-argument", f"server_name {self._server_name!r} is not a host name") from None

    def wrap(self, connection: Connection, host: str) -> TlsLayer:
        """Return the protocol for a new connection to ``host``, using the current certificate files."""
        if self._context.refresh() and self._context.error is not None:
            logger.warning("%s; the previous certificates stay in use", self._context.error.message)
        name = self._server_name or host.rstrip(".")
        return TlsLayer(connection, self._context.value, server_name=name, failed=connection.tls_failed)
