"""Requests that give a submitted job a name, and find it by that name (ADR 99)."""

from typing import ClassVar, Literal, override

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.jobs.job_results import JOB_NAME_CHARACTERS_MAX, TOKEN_CHARACTERS
from corgi.wire.delay_bounds import DUE_MS_MAX
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.outcome_messages import JobQuery
from corgi.wire.ranges import I64, check_partition, check_range

NameStep = Literal["reserve", "clear", "submit", "add"]


class FindName(WireRequest, frozen=True, array_like=True, gc=False):
    """Asks whether a job of this partition has a name."""

    TYPE: ClassVar[int] = 345
    topic: TopicId
    partition: int
    name: str

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("the length of a job's name", len(self.name), 1, JOB_NAME_CHARACTERS_MAX)


class FindNameReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 473
    error: int
    message: str = ""
    holder: JobQuery | None = None


class ClaimName(WireRequest, frozen=True, array_like=True, gc=False):
    """Takes one step towards naming a job. It changes nothing if a job of this partition has the name.

    Attributes:
        step: "reserve" makes a reservation unless there is one, and "clear" removes any. If the partition still has
            the ``reservation``, "submit" stores the job in the payload with the name, and "add" names a stored job.
        token: The job's token.
        offset: In each step of a claim that ends with "add", the job's offset.
        due_ms: For "submit", the due time of a delayed job. If it is -1, ``delay_ms`` applies, unless that is -1 too.
    """

    TYPE: ClassVar[int] = 346
    topic: TopicId
    partition: int
    name: str
    step: NameStep
    token: bytes
    reservation: bytes = b""
    offset: int = -1
    due_ms: int = -1
    delay_ms: int = -1

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("the length of a job's name", len(self.name), 1, JOB_NAME_CHARACTERS_MAX)
        check_range("the length of a job's token", len(self.token), TOKEN_CHARACTERS, TOKEN_CHARACTERS)
        check_range("the length of a reservation", len(self.reservation), 0, TOKEN_CHARACTERS)
        check_range("the offset", self.offset, 0 if self.step == "add" else -1, I64 - 1)
        check_range("due_ms", self.due_ms, -1, DUE_MS_MAX)
        check_range("delay_ms", self.delay_ms, -1, DUE_MS_MAX // 2)

    @override
    def check_payload(self, payload: memoryview) -> None:
        if bool(payload) != (self.step == "submit"):
            raise CorgiError("invalid-argument", 'a job belongs in the payload of the step "submit", and of no other')


class ClaimNameReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The job that has the name after the step, or else the partition's reservation, if there is one."""

    TYPE: ClassVar[int] = 474
    error: int
    message: str = ""
    holder: JobQuery | None = None
    reservation: bytes = b""
