"""The validation of a node's identity providers."""

from collections.abc import Sequence

from corgi.base.auth.providers import Provider
from corgi.base.errors import CorgiError
from corgi.client.transport.provider_http import check_url

FILE_KEYS = ("keys_file", "ca_file", "bearer_file")


def check_providers(providers: Sequence[Provider]) -> None:
    """Raise CorgiError "invalid-argument" for entries that are ambiguous, or whose keys could be forged in transit."""
    for position, provider in enumerate(providers):
        where = f"identity_providers: {provider.name!r}"
        for earlier in providers[:position]:
            if provider.name == earlier.name or provider.issuer == earlier.issuer:
                raise CorgiError("invalid-argument", f"{where} has the name or the issuer of an earlier entry")
        if provider.keys_url and provider.keys_file:
            raise CorgiError("invalid-argument", f"{where} has both keys_url and keys_file")
        if provider.keys_url:
            check_url(provider.keys_url, f"{where}: keys_url")
        elif not provider.keys_file:
            check_url(provider.issuer, f"{where}: without keys_url or keys_file, the issuer")
