"""The text form of tokens. A token has 256 random bits, so a plain SHA-256 protects the stored copy."""

import base64
from hashlib import sha256

PREFIX = "corgi_"  # lets secret scanners recognise a token
ACCESS_KEY_PREFIX = "CORGI"  # of the ID of an SQS access key
RECOVERY_PREFIX = "corgi-recovery_"
RECOVERY_FILE = "recovery"  # in the data folder; holds the digest of the recovery token in hex
SECRET_BYTES = 32
_OWNER_CHARACTERS = 24


def token_text(secret: bytes, prefix: str = PREFIX) -> str:
    """Return the token for SECRET_BYTES random bytes."""
    return prefix + base64.urlsafe_b64encode(secret).rstrip(b"=").decode()


def is_local(token: bytes) -> bool:
    """Return whether a token has the form of those that Corgi issues."""
    return token.startswith((PREFIX.encode(), RECOVERY_PREFIX.encode()))


def digest_of(token: bytes) -> bytes:
    """Return the value under which a token is stored."""
    return sha256(token).digest()


def generated_name_prefix(user: str) -> str:
    """Return the prefix of the transactional names that the SDK generates for a user. Only that user may use them."""
    return f"sdk-{sha256(user.encode()).hexdigest()[:_OWNER_CHARACTERS]}-"
