"""Opening the source that ``--from`` names."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from corgi.base.errors import CorgiError
from corgi.client.core.options import ClientOptions
from corgi.client.corgi import Connecting, connect_with_memory
from corgi.client.transport.addresses import SCHEME
from corgi.client.transport.endpoint import TLS_SCHEME, resolve
from corgi.mirror.corgi_source import CorgiSource
from corgi.mirror.kafka.connection import CONNECT_S, Login
from corgi.mirror.kafka.source import KafkaSource
from corgi.mirror.source import Source


@asynccontextmanager
async def open_source(address: str, login: Login, overrides: Mapping[str, str] | None = None) -> AsyncIterator[Source]:
    """Open a Corgi cluster if ``address`` is a corgi:// or corgis:// URL, and otherwise a Kafka cluster.

    The environment's credentials are for the target, and are never sent to the source.
    """
    if not address.startswith((f"{SCHEME}://", f"{TLS_SCHEME}://")):
        if "@" in address or "://" in address:
            hint = "use HOST:PORT for Kafka, with --from-user for a login, or corgi://HOST:PORT for Corgi"
            raise CorgiError("invalid-argument", "--from is neither Kafka's addresses nor a Corgi URL", hint=hint)
        source = KafkaSource(address, login, overrides)
        try:
            yield source
        finally:
            source.close()
        return
    if overrides:
        raise CorgiError(
            "invalid-argument", "--set is only for a Kafka source", hint="a Corgi topic keeps its settings"
        )
    password = login.password_file or login.password or None
    endpoint = resolve(address, tls=login.tls, user=login.user or None, password=password, token=login.token_source)
    connecting = Connecting(ClientOptions(connect_timeout_s=CONNECT_S, patient=False), endpoint)
    async with await connect_with_memory(connecting) as mq:
        yield CorgiSource(mq, f"{TLS_SCHEME if endpoint.tls else SCHEME}://{endpoint.servers}")
