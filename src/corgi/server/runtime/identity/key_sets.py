"""The public keys of a provider: where they come from, and their copy in the data folder. These calls block."""

import contextlib
import json
import warnings
from pathlib import Path
from typing import Any

from joserfc import jwk
from joserfc.errors import JoseError

from corgi.base.auth.providers import Provider
from corgi.base.errors import CorgiError
from corgi.client.transport.oauth import discover, endpoint_in
from corgi.client.transport.provider_http import request_json
from corgi.client.transport.token_sources import TokenFile
from corgi.server.runtime.durable import make_folder, replace_file

KEYS_MAX = 100
RSA_BITS_MIN = 2048
_OK = 200


class NoKeysError(CorgiError):
    """An "unreachable" error for a key set without a key that can verify a token."""

    def __init__(self) -> None:
        super().__init__("unreachable", "the provider's key set has no usable key", hint="check the provider's keys")


def fetch_keys(provider: Provider) -> list[jwk.Key]:
    """Read the provider's current signing keys. Raises CorgiError, and NoKeysError in place of returning none."""
    if provider.keys_file:
        document = _read(Path(provider.keys_file))
    else:
        document = _download(provider)
    if not isinstance(document.get("keys"), list):
        raise CorgiError("invalid-configuration", "the provider's keys are not a JWK Set")
    keys = _keys_in(document)
    if not keys:
        raise NoKeysError
    return keys


def load_keys(provider: Provider, folder: Path) -> list[jwk.Key]:
    """Return the stored keys, unless they are damaged or came from another source."""
    with contextlib.suppress(CorgiError):
        document = _read(_path_of(provider, folder))
        if document.get("source") == _source_of(provider) and isinstance(document.get("keys"), list):
            return _keys_in(document)
    return []


def store_keys(provider: Provider, folder: Path, keys: list[jwk.Key]) -> None:
    """Replace the stored keys. Raises OSError."""
    document = {"source": _source_of(provider), "keys": [key.as_dict(private=False) for key in keys]}
    content = json.dumps(document, sort_keys=True).encode()
    path = _path_of(provider, folder)
    if not path.exists() or path.read_bytes() != content:
        make_folder(folder)
        replace_file(path, content)


def _path_of(provider: Provider, folder: Path) -> Path:
    return folder / f"{provider.name}.json"


def _source_of(provider: Provider) -> list[str]:
    return [provider.issuer, provider.keys_url, provider.keys_file]


def _download(provider: Provider) -> dict[str, Any]:
    authorization = f"Bearer {TokenFile(provider.bearer_file)()}" if provider.bearer_file else ""
    url = provider.keys_url
    if not url:
        discovery = discover(
            provider.issuer, authorization=authorization, ca_file=provider.ca_file, timeout_s=provider.timeout_s
        )
        url = endpoint_in(discovery, "jwks_uri")
    status, document = request_json(
        url, authorization=authorization, ca_file=provider.ca_file, timeout_s=provider.timeout_s
    )
    if status != _OK:
        raise CorgiError("unreachable", f"{url} answered with status {status}")
    return document


def _read(path: Path) -> dict[str, Any]:
    try:
        document = json.loads(path.read_bytes())
    except (OSError, ValueError, RecursionError) as error:
        raise CorgiError("invalid-configuration", f"{path} cannot be read: {error}") from None
    return document if isinstance(document, dict) else {}


def _keys_in(document: dict[str, Any]) -> list[jwk.Key]:
    """Import the keys that can verify signatures. A set may also have others, which are skipped."""
    keys = []
    for entry in document["keys"][:KEYS_MAX]:
        if not isinstance(entry, dict) or entry.get("kty") not in ("RSA", "EC") or entry.get("use", "sig") != "sig":
            continue
        with contextlib.suppress(JoseError, ValueError, TypeError, KeyError), warnings.catch_warnings(action="ignore"):
            key = jwk.import_key(entry)
            if not isinstance(key, jwk.RSAKey) or key.public_key.key_size >= RSA_BITS_MIN:
                keys.append(key)
    return keys
