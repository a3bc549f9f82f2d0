"""The requests with which workers declare a function's limits, schedule and types, and learn the types of others."""

from typing import ClassVar, override

from corgi.base.ids import TopicId
from corgi.base.jobs.declarations import FINGERPRINT_BYTES, TYPE_HASH_BYTES_MAX, Declaration
from corgi.base.jobs.queue_controls import check_change
from corgi.wire.group_bounds import NAME_CHARS_MAX
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.ranges import check_partition, check_range
from corgi.wire.schedule_messages import MESSAGE_BYTES_MAX

CRON_CHARS_MAX = 4_096  # of an expression and its zone together


class Declare(WireRequest, frozen=True, array_like=True, gc=False):
    """Asks the leader of partition 0 to put a declaration in force, if it is new or the one in force has no worker."""

    TYPE: ClassVar[int] = 294
    topic: TopicId
    partition: int
    group: str
    declaration: Declaration

    @override
    def check(self) -> None:
        _check_queue(self)
        check_declaration(self.declaration)


class DeclareReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``differs``: the declaration is in force, but a stored limit or the schedule is not as it says.

    ``may_schedule``: the caller has the right that a takeover needs to change the schedule.
    ``types`` is ``Declared.types``, and ``type_in_force`` that of the declaration in force.
    ``has_result_type``: the queue has recorded the type of the declared result.
    """

    TYPE: ClassVar[int] = 422
    error: int
    message: str = ""
    differs: bool = False
    may_schedule: bool = True
    types: tuple[bytes, ...] = ()
    type_in_force: bytes = b""
    has_result_type: bool = False


class ListResultTypes(WireRequest, frozen=True, array_like=True, gc=False):
    """Asks the leader of partition 0 which types the workers of a function have declared for its result."""

    TYPE: ClassVar[int] = 298
    topic: TopicId
    partition: int
    group: str

    @override
    def check(self) -> None:
        _check_queue(self)


class ListResultTypesReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``types`` is ``Declared.result_types``, and ``type_in_force`` that of the declaration in force."""

    TYPE: ClassVar[int] = 426
    error: int
    message: str = ""
    types: tuple[bytes, ...] = ()
    type_in_force: bytes = b""


def check_declaration(declaration: Declaration) -> None:
    check_range("the length of a fingerprint", len(declaration.fingerprint), FINGERPRINT_BYTES, FINGERPRINT_BYTES)
    check_change(declaration.limits)
    for type_hash in (declaration.argument_type, declaration.result_type):
        check_range("the length of a type's hash", len(type_hash), 0, TYPE_HASH_BYTES_MAX)
    if (cron := declaration.schedule) is not None:
        check_range("the length of a cron expression", len(cron.expression) + len(cron.zone), 1, CRON_CHARS_MAX)
        header_bytes = sum([1 + len(name) + len(value or b"") for name, value in cron.headers])
        check_range("the size of a scheduled argument", len(cron.value or b"") + header_bytes, 0, MESSAGE_BYTES_MAX)


def _check_queue(request: Declare | ListResultTypes) -> None:
    check_partition(request.topic, request.partition)
    check_range("partition", request.partition, 0, 0)
    check_range("the length of a group's name", len(request.group), 1, NAME_CHARS_MAX)
