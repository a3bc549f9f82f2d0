"""Recovery tokens: whoever can write a node's data folder may act as an administrator on that node."""

import contextlib
import secrets
from collections.abc import Iterator
from pathlib import Path

from corgi.base.auth.tokens import RECOVERY_FILE, RECOVERY_PREFIX, SECRET_BYTES, digest_of, token_text
from corgi.base.errors import CorgiError


@contextlib.contextmanager
def recovery_token(data: Path) -> Iterator[str]:
    """Yield a token that the node of this data folder accepts during the block. Raises "invalid-argument"."""
    token, proof = token_text(secrets.token_bytes(SECRET_BYTES), RECOVERY_PREFIX), data / RECOVERY_FILE
    try:
        proof.write_text(digest_of(token.encode()).hex())
        proof.chmod(0o644)  # the node may run as another user; a digest is no secret
    except OSError as error:
        raise CorgiError("invalid-argument", f"{proof} cannot be written: {error.strerror}") from None
    try:
        yield token
    finally:
        proof.unlink(missing_ok=True)
