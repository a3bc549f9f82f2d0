"""Consumer behavior when two sources report the loss of the same unit."""

import asyncio
import weakref
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.partitions.committer import Committer
from corgi.client.consume.partitions.group_member import GroupMember
from corgi.client.consume.partitions.retry_units import RetryUnits
from corgi.client.consume.partitions.start_offsets import StartOffset
from corgi.client.consume.partitions.units import AssignedUnit, UnitState
from corgi.wire.group_messages import Assigned, Unit

SETTLER = cast(Any, SimpleNamespace(at_most_once=False))


def test_revoking_a_fenced_unit_releases_it() -> None:
    released: list[Unit] = []
    member = object.__new__(GroupMember)
    member.units = {}
    member.membership = cast(Any, SimpleNamespace(released=released.append))
    key = (TopicId(1), 0, 0)
    member.revoked(key)
    assert released == [key]


@pytest.mark.parametrize("verdict", [GroupMember.moved, GroupMember.fenced])
def test_draining_unit_is_released_when_its_last_commit_is_refused(
    verdict: Callable[[GroupMember, AssignedUnit], None],
) -> None:
    """Regression: the unit restarted at the cursor, was reported as gone on timeout, but was consumed here forever."""
    told: list[tuple[str, Unit]] = []
    member = object.__new__(GroupMember)
    key = (TopicId(1), 0, 0)
    unit = AssignedUnit(SETTLER, "t", key, 1, 0, "")
    unit.begin(0)
    unit.state = UnitState.DRAINING
    member.units = {key: unit}
    member.retry_units = RetryUnits(member.units, lambda: member.options)
    member.lost_units = 0
    member.membership = cast(Any, SimpleNamespace(released=lambda key: told.append(("released", key))))
    member.committer = cast(Any, SimpleNamespace(forget=lambda unit: told.append(("forgotten", unit.key))))
    dropped = SimpleNamespace(dropped=lambda unit: told.append(("dropped", unit.key)), notify=lambda: None)
    member._listener = cast(Any, dropped)
    member._revoked = {unit: cast(Any, SimpleNamespace(cancel=lambda: told.append(("cancelled", key))))}
    member.streams = cast(Any, SimpleNamespace(detach=lambda unit: None))
    member._progressed = asyncio.Event()
    verdict(member, unit)
    assert told == [("dropped", key), ("cancelled", key), ("forgotten", key), ("released", key)]
    assert not member.units
    assert not member._revoked
    assert unit.state is UnitState.GONE


async def test_regained_unit_starts_at_its_current_cursor() -> None:
    begun: asyncio.Future[AssignedUnit] = asyncio.get_running_loop().create_future()

    async def read(unit: AssignedUnit, member: str) -> StartOffset:
        return StartOffset(50, committed=True)

    member = object.__new__(GroupMember)
    member.units = {}
    member.handovers = 0
    member._tasks = set()
    member._followed = None
    member._settler = cast(Any, None)
    member.membership = cast(Any, SimpleNamespace(member="me"))
    member.start_offsets = cast(Any, SimpleNamespace(read=read))
    core = SimpleNamespace(routing=SimpleNamespace(topics={}))
    member._shell = cast(Any, SimpleNamespace(loop=asyncio.get_running_loop(), core=core))
    member.streams = cast(Any, SimpleNamespace(attach=begun.set_result))
    key = (TopicId(1), 0, 0)
    member.regained(key, Assigned("t", TopicId(1), 0, 0, 1, 3, 45, (), ""))
    assert member.units[key].state is UnitState.STARTING
    assert (await begun).progress.position == 50


def test_late_handler_commits_nothing_for_a_lost_unit() -> None:
    """The checkpoint would skip the handler's in-flight message, and be accepted until the next owner is known."""
    flushes: list[Any] = []
    shell = cast(Any, SimpleNamespace(before_end=flushes.append))
    committer = Committer(shell, "g", lambda: "me", 0.0, cast(Any, None))
    unit = AssignedUnit(SETTLER, "t", (TopicId(1), 0, 0), 1, 0, "")
    unit.begin(0)
    unit.progress.register_received([0, 1], 2)
    unit.end()
    committer.touch(unit)
    committer.touch(unit, now=True)
    assert flushes == []
    assert committer.idle(unit)


def test_message_of_a_lost_unit_does_not_keep_its_consumer_alive() -> None:
    """The garbage collector does not traverse messages, so a reference cycle through one would never be freed."""

    class Settler:
        at_most_once = False

    settler = Settler()
    still_there = weakref.ref(settler)
    unit = AssignedUnit(cast(Any, settler), "t", (TopicId(1), 0, 0), 1, 0, "")
    message: Delivered[bytes] = Delivered("t", 0, 7, 0, None, b"v", (), 1, unit)
    del settler
    assert still_there() is not None
    unit.end()
    assert still_there() is None
    for settle in (message.ack, message.retry, message.reject, message.extend):
        with pytest.raises(CorgiError, match="t/0 at offset 7") as caught:
            settle()
        assert caught.value.code == "not-delivered"


def test_at_most_once_ack_is_ignored_after_the_unit_is_lost() -> None:
    unit = AssignedUnit(cast(Any, SimpleNamespace(at_most_once=True)), "t", (TopicId(1), 0, 0), 1, 0, "")
    message: Delivered[bytes] = Delivered("t", 0, 7, 0, None, b"v", (), 1, unit)
    unit.end()
    message.ack()
    with pytest.raises(CorgiError) as caught:
        message.retry()
    assert caught.value.code == "not-delivered"
