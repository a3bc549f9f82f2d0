"""The client side of SCRAM (RFC 5802), without channel binding and without I/O."""

import base64
import binascii
import hmac
import re
from collections.abc import Callable

from corgi.base.auth.credentials import (
    HASHES,
    ITERATIONS_MAX,
    ITERATIONS_MIN,
    Derivation,
    client_proof,
    credential_from,
)
from corgi.base.errors import CorgiError

_CHALLENGE = re.compile(rb"r=([\x21-\x2b\x2d-\x7e]+),s=([A-Za-z0-9+/=]+),i=([0-9]{1,7})")


class ScramClient:
    """One exchange: send ``first``, pass the challenge to ``final``, and the last reply to ``verify``."""

    def __init__(self, user: str, password: bytes, nonce: str, derive: Callable[[Derivation], bytes]) -> None:
        """``derive`` runs the key derivation, or returns its result from a cache."""
        name = user.replace("=", "=3D").replace(",", "=2C")
        self._password = password
        self._nonce = nonce.encode()
        self._derive = derive
        self._bare = b"n=%s,r=%s" % (name.encode(), self._nonce)
        self._signature = b""

    def first(self) -> bytes:
        return b"n,," + self._bare

    def final(self, mechanism: str, challenge: bytes) -> bytes:
        """Return the proof. Raises CorgiError "authentication-failed" for a challenge that no real node sends."""
        match = _CHALLENGE.fullmatch(challenge)
        if match is None or mechanism not in HASHES or not match[1].startswith(self._nonce):
            raise _untrusted("its SCRAM challenge is malformed")
        iterations = int(match[3])
        if not ITERATIONS_MIN <= iterations <= ITERATIONS_MAX:
            raise _untrusted(f"it asks for {iterations} SCRAM iterations")
        try:
            salt = base64.b64decode(match[2], validate=True)
        except binascii.Error:
            raise _untrusted("its SCRAM salt is not base64") from None
        salted = self._derive(Derivation(mechanism, self._password, salt, iterations))
        without_proof = b"c=biws,r=" + match[1]
        message = b",".join((self._bare, challenge, without_proof))
        signature = credential_from(mechanism, salt, iterations, salted).signature(message)
        self._signature = b"v=" + base64.b64encode(signature)
        return without_proof + b",p=" + base64.b64encode(client_proof(mechanism, salted, message))

    def verify(self, reply: bytes) -> None:
        """Raise CorgiError "authentication-failed" unless the node has proved that it knows the user's credential."""
        if not self._signature or not hmac.compare_digest(reply, self._signature):
            raise _untrusted("it does not know the user's credential")


def _untrusted(why: str) -> CorgiError:
    return CorgiError("authentication-failed", f"the node cannot be trusted: {why}", hint="check the cluster's address")
