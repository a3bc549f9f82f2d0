"""The checks of an ID token (OpenID Connect Core, section 3.1.3.7). It completes a sign-in, and gives no rights."""

from typing import get_args

from joserfc.errors import JoseError
from joserfc.jwt import JWTClaimsRegistry

from corgi._internal import provider_timeout_s
from corgi.base.auth.providers import Algorithm, Provider
from corgi.base.errors import CorgiError
from corgi.gateway.options import SignInOptions
from corgi.server.runtime.identity import access_tokens
from corgi.server.runtime.identity.key_sets import fetch_keys

LEEWAY_S = 60  # for a difference between the clocks
_HINT = "check the gateway's --sign-in-issuer, its --sign-in-client-id and its clock"


def check_id_token(token: str, nonce: str, options: SignInOptions, keys_url: str) -> None:
    """Fetch the provider's keys, and check the token. This call blocks. Raises CorgiError."""
    provider = Provider(
        name="console",
        issuer=options.issuer,
        audiences=(options.client_id,),
        algorithms=get_args(Algorithm),
        keys_url=keys_url,
        ca_file=str(options.ca_file or ""),
        timeout_s=provider_timeout_s(),
    )
    try:
        parsed = access_tokens.parse(token.encode(errors="replace"), [provider])  # checks the issuer and the algorithm
    except CorgiError as error:
        raise _refusal(error.message) from None
    keys = [key for key in fetch_keys(provider) if parsed.key_id in (None, key.kid)]
    if not access_tokens.is_signed_by(parsed, keys):
        raise _refusal("its signature is not valid")
    registry = JWTClaimsRegistry(
        leeway=LEEWAY_S,
        sub={"essential": True},
        exp={"essential": True},
        aud={"essential": True, "value": options.client_id},
        azp={"value": options.client_id},
        nonce={"essential": True, "value": nonce},
    )
    try:
        registry.validate(dict(parsed.claims))
    except JoseError as error:
        raise _refusal(error.description or error.error) from None
    audiences = parsed.claims["aud"]
    if isinstance(audiences, list) and len(audiences) > 1 and "azp" not in parsed.claims:
        raise _refusal("it has several audiences, and does not name the client that it was issued to")


def _refusal(why: str) -> CorgiError:
    return CorgiError("authentication-failed", f"the provider's ID token was refused: {why}", hint=_HINT)
