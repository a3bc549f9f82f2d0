"""Requests and replies for recurring schedules."""

from typing import ClassVar, override

from corgi.base.auth.directory import Owner
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.jobs.declarations import Origin
from corgi.base.limits import KIB
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.ranges import TIMEOUT_MS_MAX, check_batches, check_partition, check_range

NAME_CHARACTERS_MAX = 200
MESSAGE_BYTES_MAX = 64 * KIB
PREVIEW_BYTES = 256
LISTED_MAX = 10_000
MISSED = ("once", "all", "skip")


class ChangeSchedule(WireRequest, frozen=True, array_like=True, gc=False):
    """Creates or replaces a schedule whose message is the batch in the payload. With ``length`` 0, deletes it."""

    TYPE: ClassVar[int] = 109
    topic: TopicId
    partition: int
    name: str
    length: int = 0
    cron: str = ""
    zone: str = "UTC"
    missed: str = "once"
    timeout_ms: int = 10_000
    origin: Origin = Origin.UNKNOWN

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_schedule_name(self.name)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)
        if self.length > MESSAGE_BYTES_MAX:
            text = f"a scheduled message may have at most {MESSAGE_BYTES_MAX} bytes, not {self.length}"
            raise CorgiError("record-too-large", text, hint="schedule a reference to the data")
        if self.missed not in MISSED:
            raise CorgiError("invalid-argument", f"missed must be once, all or skip, not {self.missed[:40]!r}")

    @override
    def check_payload(self, payload: memoryview) -> None:
        if self.length:
            check_batches([self.length], payload)
        else:
            super().check_payload(payload)


class ListSchedules(WireRequest, frozen=True, array_like=True, gc=False):
    """Lists the schedules of these topics (None: all) that fire next. The read is linearizable."""

    TYPE: ClassVar[int] = 110
    topics: tuple[TopicId, ...] | None = None
    name: str = ""
    limit: int = 1_000
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        check_range("limit", self.limit, 1, LISTED_MAX)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)
        if self.name:
            check_schedule_name(self.name)


class ScheduleInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """A schedule. If ``truncated``, key and value are cut to PREVIEW_BYTES, and the headers are omitted.

    ``suspended`` says why it publishes nothing, or is empty.
    """

    topic: TopicId
    partition: int
    name: str
    cron: str
    zone: str
    missed: str
    next_ms: int
    last_ms: int
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]
    truncated: bool
    owner: Owner | None = None
    suspended: str = ""


class ChangeScheduleReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``schedule`` is the one that was put."""

    TYPE: ClassVar[int] = 237
    error: int
    message: str = ""
    schedule: ScheduleInfo | None = None


class ListSchedulesReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 238
    error: int
    message: str = ""
    schedules: tuple[ScheduleInfo, ...] = ()


def check_schedule_name(name: object) -> None:
    if not isinstance(name, str) or not 1 <= len(name) <= NAME_CHARACTERS_MAX or not name.isprintable():
        shown = name[:NAME_CHARACTERS_MAX] if isinstance(name, str) else name
        text = f"a schedule's name must have 1 to {NAME_CHARACTERS_MAX} printable characters, not {shown!r}"
        raise CorgiError("invalid-argument", text)
