"""Who may learn the token of a job that was found by its name or its deduplication ID (ADR 105).

A token opens the job's result, and a name or an ID can be guessed. So both are stored with a digest of their submitter.
A job with a named timer has that digest in a header, which only a node sets.
"""

from collections.abc import Iterable
from hashlib import blake2b

from corgi.base import levels
from corgi.base.auth.access import ANONYMOUS, Kind, Operation
from corgi.base.batches.batch import ATTRIBUTE_CODEC, ATTRIBUTES_AT
from corgi.base.errors import CorgiError
from corgi.base.jobs.job_results import SUBMITTER, TOKEN
from corgi.base.ports import ClientSession
from corgi.base.records import Header, encode_batch, read_batch
from corgi.broker.access.authority import Caller
from corgi.core.state.delays.dedup import TOKEN_BYTES


def submitter_of(client: ClientSession) -> bytes:
    """Return the digest of a connection's user, or empty bytes if it has not logged in."""
    caller = _caller_of(client)
    if caller is None or caller.principal.user == ANONYMOUS:
        return b""
    return blake2b(caller.principal.user.encode(), digest_size=TOKEN_BYTES, person=b"user").digest()


def recorded_submitter(client: ClientSession, level: levels.Level) -> bytes:
    """Return the digest to store with a job. Until level 12: older nodes would drop it, so it is empty."""
    return submitter_of(client) if level >= levels.SUBMITTERS else b""


def with_submitter(headers: Iterable[Header], submitter: bytes) -> list[Header]:
    """Return a job's headers with this submitter, in place of any that the client has stated."""
    others = [header for header in headers if header[0] != SUBMITTER]
    return [*others, (SUBMITTER, submitter.hex().encode())] if submitter else others


def submitter_in(headers: Iterable[Header]) -> bytes:
    """Return the submitter in the headers of a named timer's job, or empty bytes."""
    try:
        return bytes.fromhex(dict(headers).get(SUBMITTER) or b"")
    except ValueError:  # an earlier release has stored an application's header
        return b""


def signed_batch(batch: memoryview, submitter: bytes) -> memoryview:
    """Return the verified batch of a named timer, with the submitter on its jobs. Raises CorgiError."""
    if batch[ATTRIBUTES_AT] & ATTRIBUTE_CODEC:
        raise CorgiError("invalid-argument", "a named timer in a topic with results needs an uncompressed batch")
    jobs = read_batch(batch, checked=True)
    if not jobs or TOKEN not in dict(jobs[0].headers):
        return batch
    signed = [(job.key, job.value, with_submitter(job.headers, submitter), job.timestamp) for job in jobs]
    return memoryview(encode_batch(signed))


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
