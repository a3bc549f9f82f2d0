"""Who may learn the token of a job that was found by its name or its deduplication ID (ADR 105).

A token opens the job's result, and a name or an ID can be guessed. So both are stored with a digest of their submitter.
"""

from hashlib import blake2b

from corgi.base.auth.access import ANONYMOUS, Kind, Operation
from corgi.base.ports import ClientSession
from corgi.broker.access.authority import Caller
from corgi.core.state.delays.dedup import TOKEN_BYTES


def submitter_of(client: ClientSession) -> bytes:
    """Return the digest of a connection's user, or empty bytes if it has not logged in."""
    caller = _caller_of(client)
    if caller is None or caller.principal.user == ANONYMOUS:
        return b""
    return blake2b(caller.principal.user.encode(), digest_size=TOKEN_BYTES, person=b"user").digest()


def may_learn_token(client: ClientSession, topic: str, submitter: bytes) -> bool:
    """Return whether the client is the submitter, or may read the topic. A job without a submitter is open to all."""
    caller = _caller_of(client)
    if caller is None or not submitter:
        return True
    return submitter == submitter_of(client) or caller.may(Operation.READ, Kind.TOPIC, topic)


def digest_of_token(token: bytes) -> bytes:
    """Return a value that identifies a job or a publish, and does not open its result."""
    return blake2b(token, digest_size=TOKEN_BYTES, person=b"token").digest()


def _caller_of(client: ClientSession) -> Caller | None:
    """Only a connection with a guard has a caller. The others may do everything."""
    return getattr(client, "caller", None)
