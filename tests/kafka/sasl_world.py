"""Users with known passwords, and aiokafka's SCRAM client."""

from collections.abc import Callable
from typing import Any

from aiokafka.conn import ScramAuthenticator

from corgi.base.auth.credentials import (
    ITERATIONS_MIN,
    SCRAM_SHA_256,
    SCRAM_SHA_512,
    Credential,
    Derivation,
    credential_of,
)
from corgi.base.auth.sasl import Exchange, Outcome
from corgi.base.auth.security import User

PASSWORD = "pencil, = and ünicode"


def credential(mechanism: str, password: str = PASSWORD, salt: bytes = b"salt" * 4) -> Credential:
    return credential_of(Derivation(mechanism, password.encode(), salt, ITERATIONS_MIN))


_BOTH = {mechanism: credential(mechanism) for mechanism in (SCRAM_SHA_256, SCRAM_SHA_512)}


def user(name: str, *, superuser: bool = False) -> User:
    """Return a user whose password is PASSWORD."""
    return User(name, _BOTH, superuser)


def scram_client(mechanism: str, name: str, password: str = PASSWORD) -> Any:
    """Return a third-party SCRAM client, with first_message, process_server_first_message, final_message, …"""
    return ScramAuthenticator(
        loop=None, sasl_plain_password=password, sasl_plain_username=name, sasl_mechanism=mechanism
    )


class SaslRuntime:
    """A SASL runtime with a fixed nonce that runs key derivations immediately."""

    def __init__(self, nonce: str = "servers-nonce") -> None:
        self._nonce = nonce
        self.derived: list[Derivation] = []

    def nonce(self) -> str:
        return self._nonce

    def derive(self, work: Derivation, then: Callable[[bytes], None]) -> None:
        self.derived.append(work)
        then(work.run())


def put(exchange: Exchange, token: bytes) -> Outcome:
    """Pass one token to the exchange, and return the outcome."""
    found: list[Outcome] = []
    exchange.take(token, found.append)
    (outcome,) = found
    return outcome
