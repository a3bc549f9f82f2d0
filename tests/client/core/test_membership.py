"""The group membership protocol of a consumer, message by message, against a scripted coordinator."""

from typing import Any

from tests.client.model_cluster import TOPIC, ModelCluster, Request

from corgi.base.errors import BY_CODE, CorgiError
from corgi.base.ids import Offset
from corgi.base.support.backoff import Backoff
from corgi.client.core.membership import CUT_S, MemberOptions, Membership
from corgi.client.core.options import LIMIT_WAIT_S
from corgi.wire.group_messages import Assigned, GroupChanged, GroupHeartbeat, GroupHeartbeatReply, Unit


def unit(partition: int) -> Unit:
    return TOPIC, partition, 0


def assigned(partition: int, owner_epoch: int = 1, offset: int = -1) -> Assigned:
    return Assigned("t", TOPIC, partition, 0, owner_epoch, 0, Offset(offset))


class Member:
    """A membership, the events that its listener received, and the coordinator's side of the exchange."""

    def __init__(self, **options: Any) -> None:
        self.cluster = ModelCluster()
        self.told: list[tuple[str, int]] = []
        self.joins: list[tuple[str, ...]] = []
        self.error: CorgiError | None = None
        self.names = 0
        client = self.cluster.client
        self.membership = Membership(
            MemberOptions("g", ("t",), **options),
            client.requests,
            client.routing,
            self.cluster.clock,
            Backoff(0.005, 0.5, lambda: 0.5),
            self._name,
            lambda: None,
            self,
        )
        client.memberships.add(self.membership)
        self.turn()

    def _name(self) -> str:
        self.names += 1
        return f"m{self.names}"

    def joined(self, missing: tuple[str, ...]) -> None:
        self.joins.append(missing)

    def gained(self, unit: Unit, assigned: Assigned) -> None:
        self.told.append(("gained", unit[1]))

    def regained(self, unit: Unit, assigned: Assigned) -> None:
        self.told.append(("given back", unit[1]))

    def revoked(self, unit: Unit) -> None:
        self.told.append(("revoked", unit[1]))

    def lost(self, unit: Unit) -> None:
        self.told.append(("lost", unit[1]))

    def failed(self, error: CorgiError) -> None:
        self.error = error

    def turn(self) -> None:
        self.cluster.client.advance()
        self.cluster.client.flush()

    def after(self, seconds: float) -> None:
        self.cluster.clock.time += seconds
        for link in self.cluster.links.values():
            link.heard = self.cluster.clock.time
        self.turn()

    def heartbeats(self) -> list[Request]:
        return [
            request
            for link in self.cluster.links.values()
            for request in link.open
            if isinstance(request.message, GroupHeartbeat)
        ]

    def heartbeat(self) -> GroupHeartbeat:
        [request] = self.heartbeats()
        assert isinstance(request.message, GroupHeartbeat)
        return request.message

    def answer(self, epoch: int = 1, units: list[Assigned] | None = None, error: str = "") -> GroupHeartbeat:
        [request] = self.heartbeats()
        number = BY_CODE[error].number if error else 0
        request.reply(GroupHeartbeatReply(number, "", epoch, 3_000, None if units is None else tuple(units)))
        self.turn()
        message = request.message
        assert isinstance(message, GroupHeartbeat)
        if units is not None and not error:
            [known] = self.heartbeats()  # sent at once: the coordinator waits for the assignment to be confirmed
            assert known.message.epoch == epoch
            held = tuple([(*one, number) for one, number in self.membership.held.items()])
            assert known.message.owned == held  # resent after each assignment: the coordinator may have changed
            known.reply(GroupHeartbeatReply(0, "", epoch, 3_000))
            self.turn()
        return message

    def changed(self) -> None:
        link = next(iter(self.cluster.links.values()))
        self.cluster.client.pushed(link, GroupChanged("g", self.membership.member), memoryview(b""))
        self.turn()


def test_member_joins_gets_units_and_sends_heartbeats() -> None:
    member = Member()
    first = member.answer(1, [assigned(0), assigned(1)])
    assert (first.member, first.epoch, first.owned) == ("m1", 0, ())
    assert member.told == [("gained", 0), ("gained", 1)]
    assert member.joins == [()]
    assert not member.heartbeats()
    member.after(2.9)
    assert not member.heartbeats()
    member.after(0.2)
    second = member.answer(1)
    assert (second.epoch, second.owned) == (1, None)  # unchanged since the last report
    assert member.membership.held == {unit(0): 1, unit(1): 1}


def test_revoked_unit_is_held_until_released() -> None:
    member = Member()
    member.answer(1, [assigned(0), assigned(1)])
    member.changed()
    member.answer(2, [assigned(0)])
    assert member.told[2:] == [("revoked", 1)]
    member.after(3.1)
    assert member.answer(2).owned is None  # unchanged: the unit is still held
    member.after(3.1)
    assert member.answer(2).owned is None  # unchanged: the unit is still held
    member.membership.released(unit(1))
    member.turn()
    released = member.answer(2)
    assert (released.epoch, released.owned) == (2, ((TOPIC, 0, 0, 1),))


def test_unit_reassigned_while_draining_returns_after_its_release() -> None:
    member = Member()
    member.answer(1, [assigned(0)])
    member.changed()
    member.answer(2, [])
    member.changed()
    member.answer(3, [assigned(0)])
    assert member.told == [("gained", 0), ("revoked", 0)]
    member.membership.released(unit(0))
    assert member.told[2:] == [("given back", 0)]
    member.membership.released(unit(0))  # a second release has no effect
    assert member.membership.held == {unit(0): 1}


def test_new_owner_epoch_means_lost_and_regained() -> None:
    member = Member()
    member.answer(1, [assigned(0, 1)])
    member.changed()
    member.answer(2, [assigned(0, 3)])
    assert member.told == [("gained", 0), ("lost", 0), ("gained", 0)]
    assert member.membership.held == {unit(0): 3}


def test_session_timeout_loses_all_units_and_rejoins_with_a_new_id() -> None:
    member = Member()
    member.answer(1, [assigned(0)])
    for _ in range(20):
        member.after(0.5)
    assert member.told == [("gained", 0), ("lost", 0)]
    assert member.membership.member == "m2"
    for request in member.heartbeats():
        message = request.message
        if message.member == "m1":
            request.reply(GroupHeartbeatReply(0, "", 9, 3_000, (assigned(0),)))
    member.turn()
    assert member.told[-1] == ("lost", 0)  # the response to the expired member is ignored
    assert member.answer(5, [assigned(0, 2)]).member == "m2"
    assert member.told[-1] == ("gained", 0)


def test_unknown_member_rejoins() -> None:
    member = Member()
    member.answer(1, [assigned(0)])
    member.changed()
    member.answer(error="unknown-member")
    assert member.told == [("gained", 0), ("lost", 0)]
    again = member.answer(7, [])
    assert (again.member, again.epoch) == ("m2", 0)


def test_replaced_instance_does_not_rejoin() -> None:
    member = Member(instance="one")
    member.answer(1, [assigned(0)])
    member.changed()
    member.answer(error="unknown-member")
    assert member.told[-1] == ("lost", 0)
    assert member.error is not None
    assert member.error.code == "consumer-fenced"
    member.after(60)
    assert not member.heartbeats()


def test_permanent_error_ends_the_membership() -> None:
    member = Member()
    member.answer(error="invalid-argument")
    assert member.error is not None
    assert member.error.code == "invalid-argument"


def test_member_of_a_full_group_waits_and_then_fails() -> None:
    member = Member()
    began = member.cluster.clock.time
    for _ in range(100):
        if member.error is not None:
            break
        if member.heartbeats():
            member.answer(error="too-many-members")
        member.after(0.5)
    assert member.error is not None
    assert member.error.code == "too-many-members"
    assert LIMIT_WAIT_S <= member.cluster.clock.time - began <= LIMIT_WAIT_S + 4
    late = Member()
    late.answer(error="too-many-members")
    late.after(1)
    late.answer(1, [assigned(0)])
    assert late.error is None


def test_a_coordinator_that_moves_is_asked_elsewhere_and_nothing_is_lost() -> None:
    member = Member()
    member.answer(1, [assigned(0)])
    member.changed()
    member.answer(error="not-leader")
    member.after(0.2)
    member.answer(1)
    assert member.told == [("gained", 0)]
    assert member.error is None


def test_lost_connection_triggers_an_immediate_heartbeat() -> None:
    member = Member()
    member.answer(1, [assigned(0)])
    member.cluster.cut(next(iter(member.cluster.links)))
    member.turn()
    assert member.heartbeat().epoch == 1


def test_disconnected_member_gives_up_before_its_units_are_reassigned() -> None:
    member = Member()
    member.answer(1, [assigned(0)])
    member.membership.link_lost()
    member.turn()
    assert member.heartbeats(), "sent immediately on another connection"
    member.after(CUT_S - 0.1)
    assert member.membership.held
    member.after(0.2)
    assert member.told[-1] == ("lost", 0)
    assert not member.membership.held


def test_member_continues_on_another_connection() -> None:
    member = Member()
    member.answer(1, [assigned(0)])
    member.membership.link_lost()
    member.turn()
    member.answer(1)
    member.after(CUT_S + 0.1)
    assert member.membership.held


def test_leaving_member_notifies_once_and_stops_heartbeats() -> None:
    member = Member()
    member.answer(1, [assigned(0)])
    done: list[bool] = []
    member.membership.leave(lambda: done.append(True))
    member.turn()
    assert member.heartbeat().leave
    member.answer(0)
    assert done == [True]
    member.after(60)
    assert not member.heartbeats()
