"""The IDs of submitted jobs: the ID of the message or timer, followed by the job's token.

``mail/0@17~TOKEN`` is a stored job, and ``mail/0/TIMER~TOKEN~DUE`` a delayed one. ``mail~TOKEN`` is the ID of a job
that was submitted through an outbox, before it had a position; ``JobWatch.locate`` finds that. An ID never changes.
``mail~name=NAME`` stands for the job that has this name, and is located in the same way. The ID of another user's job
may have the token ``WITHHELD``, and then serves only to send values.
"""

import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.jobs.job_results import (
    FIRST_OFFSET,
    JOB_NAME_CHARACTERS_MAX,
    TOKEN,
    TOKEN_CHARACTERS,
    WITHHELD,
    offset_in,
    token_of,
)
from corgi.base.jobs.origin_headers import TIMER_ID_BYTES_MAX
from corgi.base.records import Header
from corgi.client.messages import Message
from corgi.client.transport.shell import Shell
from corgi.wire.outcome_messages import JobQuery

ANY_PARTITION = -1
_TOKEN = f"~([0-9a-f]{{{TOKEN_CHARACTERS}}})"
_TOPIC = r"([A-Za-z0-9._-]{1,249})"
_PARTITION = _TOPIC + r"/([0-9]{1,5})"
_UNLOCATED = re.compile(_TOPIC + _TOKEN)
_NAMED = re.compile(_TOPIC + f"~name=(.{{1,{JOB_NAME_CHARACTERS_MAX}}})")
_STORED = re.compile(_PARTITION + r"@([0-9]{1,18})" + _TOKEN)
_DELAYED = re.compile(_PARTITION + f"/((?:[0-9a-f]{{2}}){{1,{TIMER_ID_BYTES_MAX}}})" + _TOKEN + r"~([0-9]{1,18})")


class ByName(JobQuery, frozen=True, array_like=True, gc=False):
    """The query of a job of which only a name is known. It is never sent."""

    name: str = ""


class JobAddress(NamedTuple):
    """Where to ask about a job. With ``ANY_PARTITION``, only its token or a name is known."""

    topic: str
    partition: int
    query: JobQuery

    @property
    def id(self) -> str:
        query = self.query
        if isinstance(query, ByName):
            return f"{self.topic}~name={query.name}"
        if self.partition == ANY_PARTITION:
            return f"{self.topic}~{query.token.decode()}"
        if query.timer:
            return f"{self.topic}/{self.partition}/{query.timer.hex()}~{query.token.decode()}~{query.due_ms}"
        return f"{self.topic}/{self.partition}@{query.offset}~{query.token.decode()}"


class HiddenToken(tuple[Header, ...]):
    """The headers of a job without its token, which only ``job_id_of`` reads."""

    token: bytes | None = None


def hiding_token(headers: Sequence[Header]) -> HiddenToken:
    """Return the headers for a handler, which may log or export them, and must not thereby disclose its result."""
    hidden = HiddenToken([header for header in headers if header[0] != TOKEN])
    hidden.token = token_of(headers)
    return hidden


def job_id_of(message: Message[Any]) -> str | None:
    """Return the ID of the job in a stored message, or None if it was not submitted."""
    headers = message.headers
    token = headers.token if isinstance(headers, HiddenToken) else token_of(headers)
    if token is None:
        return None
    offset = offset_in(message.header(FIRST_OFFSET), message.offset)
    return JobAddress(message.topic, message.partition, JobQuery(token, offset)).id


def is_submitted(id_: object) -> bool:
    """Return whether this looks like the ID of a submitted job, and not like that of a message or a timer."""
    return isinstance(id_, str) and "~" in id_


def is_job_id(text: str) -> bool:
    """Return whether this is the valid ID of a submitted job."""
    return any(form.fullmatch(text) for form in (_STORED, _DELAYED, _UNLOCATED, _NAMED))


def parse_id(id_: object) -> JobAddress:
    """Return the address in an ID. Raises "invalid-argument"."""
    text = id_ if isinstance(id_, str) else ""
    if found := _STORED.fullmatch(text):
        return JobAddress(found[1], int(found[2]), JobQuery(found[4].encode(), int(found[3])))
    if found := _DELAYED.fullmatch(text):
        query = JobQuery(found[4].encode(), timer=bytes.fromhex(found[3]), due_ms=int(found[5]))
        return JobAddress(found[1], int(found[2]), query)
    if found := _UNLOCATED.fullmatch(text):
        return unlocated(found[1], found[2].encode())
    if found := _NAMED.fullmatch(text):
        return named(found[1], found[2])
    hint = "use the id of the job that mq.submit has returned, or TOPIC~name=NAME"
    raise CorgiError("invalid-argument", f"{id_!r:.300} is not the ID of a submitted job", hint=hint)


def check_not_withheld(address: JobAddress) -> None:
    """Raise "permission-denied" for a job whose token the cluster has withheld from this user."""
    if address.query.token == WITHHELD:
        hint = f"use the ID that its submitter has, or log in as a user who may read {address.topic!r}"
        raise CorgiError("permission-denied", "another user has submitted or named this job", hint=hint)


def unlocated(topic: str, token: bytes) -> JobAddress:
    """Return the address of a job that has no position yet."""
    return JobAddress(topic, ANY_PARTITION, JobQuery(token))


def named(topic: str, name: object) -> JobAddress:
    """Return the address of the job that has a name. Raises "invalid-argument"."""
    return JobAddress(topic, ANY_PARTITION, ByName(b"", name=job_name(name)))


def job_name(name: object) -> str:
    """Validate the name of a job. Raises "invalid-argument"."""
    if not (isinstance(name, str) and 0 < len(name) <= JOB_NAME_CHARACTERS_MAX and name.isprintable()):
        text = f"the name of a job must be 1 to {JOB_NAME_CHARACTERS_MAX} printable characters, not {name!r:.300}"
        raise CorgiError("invalid-argument", text, hint="pass a number or a UUID as str(value)")
    return name


def new_token(shell: Shell) -> bytes:
    """Return a random token."""
    return (shell.token() + shell.token())[:TOKEN_CHARACTERS].encode()
