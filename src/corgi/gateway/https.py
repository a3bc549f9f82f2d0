"""The gateway's HTTPS certificate, which is reloaded when its files change."""

import ssl
from collections.abc import Sequence
from typing import NamedTuple

from corgi.gateway.problems import logger
from corgi.wire.tls.contexts import Reloading, website_context
from corgi.wire.tls.verification import check_hosts, check_server_certificate, missing_hosts


class _Loaded(NamedTuple):
    context: ssl.SSLContext
    missing_hosts: tuple[str, ...]


class Https:
    """Serves each new connection with the last usable certificate.

    A certificate replaces the current one only if it is valid now, and for each of ``hosts`` that the current one
    covers. The constructor raises CorgiError "invalid-configuration".

    Attributes:
        context: The listener's context, which stays the same.
    """

    def __init__(self, cert: str, key: str, hosts: Sequence[str]) -> None:
        def load() -> _Loaded:
            context = website_context(cert, key)
            return _Loaded(context, missing_hosts(cert, context, hosts))

        def check(new: _Loaded, old: _Loaded) -> None:
            check_server_certificate(cert, new.context)
            check_hosts(cert, new.missing_hosts, old.missing_hosts)

        self._files = Reloading((cert, key), load, check)
        self.context = self._files.value.context
        self.context.sni_callback = self._select  # OpenSSL also calls it for clients that send no server name

    def refresh(self) -> None:
        """Load the files if they have changed."""
        if self._files.refresh() and self._files.error is not None:
            logger.error("%s; the previous certificate stays in use", self._files.error.message)

    def _select(self, connection: ssl.SSLSocket | ssl.SSLObject, _name: str | None, _context: object) -> None:
        connection.context = self._files.value.context
