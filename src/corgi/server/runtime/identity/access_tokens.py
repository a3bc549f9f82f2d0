"""The checks of a JWT access token, except for its dates (RFC 8725, RFC 9068).

Before the signature is verified, a token only selects among the configured providers and their keys. Headers that
carry or point to a key, such as ``jwk`` and ``jku``, are ignored. An error quotes claims, but never the token.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from joserfc import jws
from joserfc.errors import JoseError
from joserfc.jwk import Key

from corgi.base.auth.providers import OutsideIdentity, Provider
from corgi.base.auth.sasl import NAME_BYTES_MAX, TOKEN_BYTES_MAX
from corgi.base.errors import CorgiError

SECONDS_MAX = 2**40  # of a date
_SHOWN_MAX = 100  # characters of a claim
_ACCESS_TYPES = ("at+jwt", "application/at+jwt")
_OF_ID_TOKENS = ("nonce", "at_hash", "c_hash")
_SPACE_SEPARATED = ("scope", "scp")
_NOT_A_JWT = "the token is not a signed JWT; a provider may issue opaque tokens unless an audience is requested"

Claims = Mapping[str, Any]


class _Registry(jws.JWSRegistry):
    max_header_length = TOKEN_BYTES_MAX  # some providers include their certificate


class UnverifiedToken(NamedTuple):
    """A well-formed token that names a configured issuer and one of its algorithms."""

    provider: Provider
    key_id: str | None
    signature: jws.CompactSignature
    claims: Claims


def parse(token: bytes, providers: Sequence[Provider]) -> UnverifiedToken:
    """Decode a token. Raises CorgiError "authentication-failed"."""
    if len(token) > TOKEN_BYTES_MAX:
        raise _refusal(f"the token has {len(token)} bytes, and the limit is {TOKEN_BYTES_MAX}")
    try:
        signature = jws.extract_compact(token, registry=_Registry())
        header = signature.headers()
        claims = json.loads(signature.payload)
    except JoseError, ValueError, TypeError, RecursionError:
        raise _refusal(_NOT_A_JWT) from None
    if not isinstance(claims, dict) or not isinstance(header, dict):
        raise _refusal(_NOT_A_JWT)
    provider = _provider_of(claims.get("iss"), providers)
    if header.get("alg") not in provider.algorithms:
        raise _refusal(f"the token's algorithm {_shown(header.get('alg'))} is not accepted for its issuer")
    if "crit" in header or "b64" in header:
        raise _refusal("the token needs an extension that is not supported")
    key_id = header.get("kid")
    if key_id is not None and not isinstance(key_id, str):
        raise _refusal("the token's key ID is not a string")
    return UnverifiedToken(provider, key_id, signature, claims)


def verify(token: UnverifiedToken, keys: Sequence[Key]) -> OutsideIdentity:
    """Check the signature and the claims. Raises CorgiError "authentication-failed"."""
    provider = token.provider
    claims = token.claims
    if not is_signed_by(token, keys):
        raise _refusal("the token's signature is not valid")
    _check_kind(token.signature.headers(), claims, provider)
    audiences = _texts_in(claims, provider.audience_claim)
    if set(audiences).isdisjoint(provider.audiences):
        raise _refusal(f"the token's audience {_shown(claims.get(provider.audience_claim))} is not accepted")
    if "exp" not in claims:
        raise _refusal("the token has no expiry")
    subject = _claim(claims, provider.subject_claim)
    if not isinstance(subject, str) or not subject:
        raise _refusal(f"the token has no text in the claim {provider.subject_claim!r}")
    user = provider.user_name(subject)
    if not _is_name(user):
        raise _refusal(f"the subject {_shown(subject)} is too long, or has a control character")
    groups = [provider.group_name(group) for group in dict.fromkeys(_texts_in(claims, provider.groups_claim))]
    person = _claim(claims, provider.name_claim)
    if not isinstance(person, str) or not _is_name(person):
        person = ""
    not_before_ms = _date_ms(claims, "nbf") if "nbf" in claims else 0
    return OutsideIdentity(
        user=user,
        groups=tuple(filter(_is_name, groups)),
        person=person,
        not_before_ms=not_before_ms,
        expires_ms=_date_ms(claims, "exp"),
        omits_groups=_omits_groups(claims, provider.groups_claim),
    )


def unknown_key(token: UnverifiedToken) -> CorgiError:
    return _refusal(f"the issuer has no key with the ID {_shown(token.key_id)}")


def _provider_of(issuer: object, providers: Sequence[Provider]) -> Provider:
    for provider in providers:
        if provider.issuer == issuer:
            return provider
    message = f"the token's issuer {_shown(issuer)} is not configured"
    if any(provider.issuer.rstrip("/") == str(issuer).rstrip("/") for provider in providers):
        message += "; it differs from a configured one in the slash at its end"
    raise _refusal(message)


def is_signed_by(token: UnverifiedToken, keys: Sequence[Key]) -> bool:
    """Return whether one of the keys verifies the token's signature."""
    return any(_verifies(key, token) for key in keys)


def _verifies(key: Key, token: UnverifiedToken) -> bool:
    registry = _Registry(algorithms=token.provider.algorithms, strict_check_header=False)
    try:
        return jws.validate_compact(token.signature, key, registry=registry)
    except JoseError, ValueError, TypeError:  # also a key for another algorithm or use
        return False


def _check_kind(header: Claims, claims: Claims, provider: Provider) -> None:
    """Refuse anything but a bearer access token. Keycloak marks the kind with ``typ``, Cognito with ``token_use``."""
    if "cnf" in claims:
        raise _refusal("the token is bound to a key or certificate, which is not supported")
    media_type = str(header.get("typ", "jwt")).lower()
    if media_type not in ("jwt", *_ACCESS_TYPES):
        raise _refusal(f"the token's type {_shown(media_type)} is not that of an access token")
    mark = claims.get("typ", claims.get("token_use"))
    if mark is not None and str(mark).lower() not in ("bearer", "access"):
        raise _refusal("this is an ID token or another kind of token, not an access token")
    is_marked = mark is not None or media_type in _ACCESS_TYPES
    if not is_marked and not provider.accept_id_tokens and not claims.keys().isdisjoint(_OF_ID_TOKENS):
        remedy = "if the provider's access tokens have them too, as Dex's do, set accept_id_tokens"
        raise _refusal(f"this has the claims of an ID token, not an access token; {remedy}")


def _omits_groups(claims: Claims, name: str) -> bool:
    """Recognize a distributed claim (OpenID Connect Core, section 5.6.2), and Entra ID's ``hasgroups``."""
    distributed = claims.get("_claim_names")
    if isinstance(distributed, dict) and any(f"{name}.".startswith(f"{one}.") for one in distributed):
        return True
    return name == "groups" and bool(claims.get("hasgroups"))


def _claim(claims: Claims, name: str) -> object:
    """Return a claim, or None. A name with dots is a path, unless a claim has exactly that name, as at Auth0."""
    if name in claims:
        return claims[name]
    for position, character in enumerate(name):
        if character == "." and isinstance(inner := claims.get(name[:position]), dict):
            return _claim(inner, name[position + 1 :])
    return None


def _texts_in(claims: Claims, name: str) -> list[str]:
    value = _claim(claims, name)
    if isinstance(value, str):
        return value.split() if name in _SPACE_SEPARATED else [value]
    return [item for item in value if isinstance(item, str)] if isinstance(value, list) else []


def _date_ms(claims: Claims, name: str) -> int:
    seconds = claims[name]
    if type(seconds) not in (int, float) or not 0 <= seconds < SECONDS_MAX:
        raise _refusal(f"the claim {name} is not a date")
    return int(seconds * 1000)


def _is_name(text: str) -> bool:
    return text.isprintable() and len(text.encode()) <= NAME_BYTES_MAX


def _shown(value: object) -> str:
    return ascii(value)[:_SHOWN_MAX]


def _refusal(why: str) -> CorgiError:
    return CorgiError("authentication-failed", why)
