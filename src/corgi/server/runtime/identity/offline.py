"""The check of one access token without a node, by this machine's clock."""

import time
from collections.abc import Sequence

from corgi.base.auth.providers import OutsideIdentity, Provider
from corgi.base.auth.sasl import TOKEN_BYTES_MAX
from corgi.base.errors import CorgiError
from corgi.server.runtime.identity import access_tokens
from corgi.server.runtime.identity.key_sets import fetch_keys

INPUT_BYTES_MAX = 4 * TOKEN_BYTES_MAX  # enough to report the size of a token that is too large
_HINT = "compare the token's claims with identity_providers in the configuration"


def check_offline(token: bytes, providers: Sequence[Provider]) -> OutsideIdentity:
    """Return the identity in a valid token. Raises CorgiError with the reason that a node would log."""
    if not providers:
        raise CorgiError("invalid-configuration", "the configuration has no identity_providers")
    try:
        unverified = access_tokens.parse(token, providers)
        keys = [key for key in fetch_keys(unverified.provider) if unverified.key_id in (None, key.kid)]
        if not keys:
            raise access_tokens.unknown_key(unverified)
        identity = access_tokens.verify(unverified, keys)
    except CorgiError as error:
        raise CorgiError(error.code, error.message, hint=_HINT) from None
    now_ms = round(time.time() * 1000)
    if why := identity.untimely(now_ms, now_ms):
        raise CorgiError("authentication-failed", why, hint="get a new token, and check this machine's clock")
    return identity
