"""Requests about the object store, and their validation. Each goes to the leader of its Paxos group."""

import re
from enum import IntEnum
from typing import ClassVar, override

from corgi.base.batches.objects import FIRST_OBJECT, LOCATION_PATTERN
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId, Slot
from corgi.base.limits import GROUPS_MAX
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.ranges import I64, check_range

OBJECTS_LISTED_MAX = 200
LOCATION_MAX = 1_024  # characters


class DescribeStore(WireRequest, frozen=True, array_like=True, gc=False):
    """Reports on a Paxos group's objects. A new ``ticket`` other than 0 also starts to verify them.

    Later requests with that ticket report the progress. With ``checksums``, the verification reads every object.
    """

    TYPE: ClassVar[int] = 66
    group: GroupId
    ticket: int = 0
    checksums: bool = False

    @override
    def check(self) -> None:
        check_range("group", self.group, 0, GROUPS_MAX - 1)
        check_range("ticket", self.ticket, 0, I64)


class BadObject(WireMessage, frozen=True, array_like=True, gc=False):
    """An object and its messages. ``state`` is "missing", "damaged", "unreadable", or "lost" once that is declared."""

    slot: Slot
    name: str
    state: str
    topic: str
    partition: int
    first: int
    last: int


class DescribeStoreReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``groups`` are all durable Paxos groups. ``more_bad`` counts the objects that ``bad`` omits.

    ``standing`` is "unknown", "owned", "failing", "empty", "stale" or "displaced". ``target`` is where all objects
    should be, and ``uncopied`` the objects that its current pass has left. ``total``, ``checked``, ``verified`` and
    ``verify_problem`` concern the ticket. ``named_target`` is ``target`` if an operator has named it, and otherwise "".
    """

    TYPE: ClassVar[int] = 194
    error: int
    message: str = ""
    groups: tuple[GroupId, ...] = ()
    leader: NodeId = NodeId(0)
    location: str = ""
    standing: str = ""
    problem: str = ""
    remote_bytes: int = 0
    target: str = ""
    moving: bool = False
    uncopied: int = 0
    move_problem: str = ""
    bad: tuple[BadObject, ...] = ()
    more_bad: int = 0
    total: int = 0
    checked: int = 0
    verified: bool = False
    verify_problem: str = ""
    named_target: str = ""


class StoreAction(IntEnum):
    """What a ChangeStore does."""

    TAKE_OVER = 1  # replace the ownership record; with ``force``, even if the store lacks the objects
    DETACH = 2  # put new objects into a folder that is named after ``ticket``
    ACCEPT_LOSS = 3  # declare those of ``objects`` lost that are missing or damaged
    MOVE = 4  # have all Paxos groups move their objects to ``location``
    CANCEL_MOVE = 5  # have them move to where the objects of this group are
    CHECK_REPLICA = 6  # count the objects in ``location``, which is a replica of the store
    FAIL_OVER = 7  # switch to that replica, even if it lacks objects; a MOVE must have named it


class ChangeStore(WireRequest, frozen=True, array_like=True, gc=False):
    """Carries out an operator's decision about a Paxos group's objects."""

    TYPE: ClassVar[int] = 67
    group: GroupId
    action: int  # a StoreAction
    force: bool = False
    ticket: int = 0
    objects: tuple[Slot, ...] = ()
    location: str = ""

    @override
    def check(self) -> None:
        check_range("group", self.group, 0, GROUPS_MAX - 1)
        check_range("action", self.action, min(StoreAction), max(StoreAction))
        check_range("ticket", self.ticket, 0, I64)
        check_range("the number of objects", len(self.objects), 0, OBJECTS_LISTED_MAX)
        for slot in self.objects:
            check_range("object", slot, FIRST_OBJECT, I64)
        if self.action in (StoreAction.MOVE, StoreAction.CHECK_REPLICA, StoreAction.FAIL_OVER):
            check_location(self.location)


class ChangeStoreReply(WireMessage, frozen=True, array_like=True, gc=False):
    """After CHECK_REPLICA or FAIL_OVER, the replica has ``present`` objects of the group, and lacks ``absent``."""

    TYPE: ClassVar[int] = 195
    error: int
    message: str = ""
    present: int = 0
    absent: int = 0


def check_location(location: str) -> None:
    """Raise CorgiError "invalid-argument" unless nodes can use this text as the location of objects."""
    if not (0 < len(location) <= LOCATION_MAX and location.isprintable() and re.match(LOCATION_PATTERN, location)):
        forms = "an absolute path, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX"
        raise CorgiError("invalid-argument", f"a location must be {forms}, not {location[:100]!r}")
