"""Timed leases of share members and polls, compared with a model that keeps one record for each message."""

import random
from dataclasses import dataclass

import pytest
from share_cluster import TOPIC, Member, ShareCluster

from corgi.base.cluster.incarnation import history_id
from corgi.base.jobs.settlements import Verdict
from corgi.broker.election.leadership import Leadership
from corgi.broker.queues.dispatch import timed_leases
from corgi.broker.queues.dispatch.timed_leases import TimedLease, TimedLeases, holder_number, member_number
from corgi.broker.queues.shares.sessions import ACCEPT, REJECT, RELEASE, RENEW
from corgi.broker.queues.transitions import TRANSITIONS, Fate, State, transition
from corgi.core.state.queues.retry_table import NO_RETRIES
from corgi.wire.poll_messages import Poll
from corgi.wire.queue_messages import SettleMessages
from effort import cases

MESSAGES = 30
ATTEMPTS = 3
LEASE_S = 30.0  # longer than all steps of a run together, so leases expire only when the test waits for that


@dataclass
class Record:
    key: bytes | None
    attempts: int = 0
    holder: str = ""
    end: str = ""  # "done" or "dead"


class Model:
    def __init__(self, keys):
        self.records = [Record(key) for key in keys]

    def deliverable(self):
        heads, found = set(), []
        for offset, record in enumerate(self.records):
            if not (record.end or record.holder or record.key in heads):
                found.append(offset)
            if record.key is not None and not record.end:
                heads.add(record.key)
        return found

    def held_by(self, holder):
        return [offset for offset, record in enumerate(self.records) if record.holder == holder]

    def delivered(self, holder, offset, attempt):
        record = self.records[offset]
        if record.holder != holder:  # otherwise it is sent again, which does not count
            assert offset in self.deliverable()
            record.attempts += 1
            record.holder = holder
        assert attempt == record.attempts <= ATTEMPTS

    def settled(self, offset, kind):
        record = self.records[offset]
        if kind != RENEW:
            record.holder = ""
        if kind == ACCEPT:
            record.end = "done"
        elif kind == REJECT or (kind == RELEASE and record.attempts == ATTEMPTS):
            record.end = "dead"


class ShareDriver:
    def __init__(self, world, name):
        self._world, self._name = world, name
        self.reconnect()

    def reconnect(self):
        self._member = Member(self._world, self._name)
        assert self._member.ask(fetch=False) == ""

    def receive(self, limit):
        self._member.records_max, self._member.has = limit, {}
        for _ in range(3):  # a member that holds messages first gets an empty response without a wait
            if not self._member.has:
                assert self._member.ask(wait_s=0.02) == ""
        return self._member.has

    def settle(self, kinds, _attempts):
        result = self._member.ask(kinds, fetch=False)
        self._world.run(0.3)
        assert (result if result != "nothing yet" else self._member.taken()) == ""


class PollDriver:
    def __init__(self, world, name):
        self._world, self._name = world, name

    def reconnect(self):
        """A poll has no session."""

    def receive(self, limit):
        reply = self._world.ask(Poll(TOPIC, 0, "app", 1, self._name, limit, int(LEASE_S * 1000), 50, attempts=ATTEMPTS))
        return dict(reply.leased)

    def settle(self, kinds, attempts):
        def those(*wanted):
            return [offset for offset, kind in kinds.items() if kind in wanted]

        exhausted = [offset for offset in those(RELEASE) if attempts[offset] == ATTEMPTS]
        options = self._world.nodes[self._world.leader()].options
        request = SettleMessages(
            TOPIC, 0, "app", tuple(those(ACCEPT)),
            again=tuple((offset, 0) for offset in those(RELEASE) if offset not in exhausted),
            dead=tuple((offset, "no") for offset in those(REJECT) + exhausted),
            extended=tuple((offset, int(LEASE_S * 1000)) for offset in those(RENEW)),
            holder=self._name, attempts=tuple(attempts.items()), attempts_max=ATTEMPTS,
            history=history_id(options.cluster.hex(), options.cluster_incarnation or ""),
        )  # fmt: skip
        assert self._world.ask(request).stale == ()


def rejoin(drivers, model):
    for name, driver in drivers.items():
        driver.reconnect()
        for offset, attempt in driver.receive(MESSAGES).items():  # which tells the new leader the limit of attempts
            model.delivered(name, offset, attempt)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(cases(6)))
@pytest.mark.parametrize("driver", [ShareDriver, PollDriver])
def test_leases_follow_the_model(driver, seed, monkeypatch):
    monkeypatch.setattr(Leadership, "_return_to_preferred", lambda *_: None)
    chance = random.Random(seed)
    world = ShareCluster(queues="true", keyless="true")
    world.create_dead_letter_topic()
    settings = {"share.record.lock.duration.ms": str(int(LEASE_S * 1000)), "share.delivery.count.limit": str(ATTEMPTS)}
    assert world.configure(settings) == ""
    model = Model([chance.choice((None, None, b"a", b"b")) for _ in range(MESSAGES)])
    world.publish(*[record.key for record in model.records])
    drivers = {name: driver(world, name) for name in ("one", "two")}
    for _ in range(60):
        act, name = chance.random(), chance.choice(list(drivers))
        held = model.held_by(name)
        if act < 0.45:
            could_receive = model.deliverable()
            received = drivers[name].receive(chance.choice((1, 4, 20)))
            assert received or not could_receive
            for offset, attempt in received.items():
                model.delivered(name, offset, attempt)
        elif act < 0.9 and held:
            some = sorted(chance.sample(held, chance.randint(1, len(held))))
            kinds = {offset: chance.choice((ACCEPT, RELEASE, RELEASE, RELEASE, RENEW, REJECT)) for offset in some}
            drivers[name].settle(kinds, {offset: model.records[offset].attempts for offset in some})
            for offset, kind in kinds.items():
                model.settled(offset, kind)
        elif 0.9 <= act < 0.97:
            world.hand_over()
            rejoin(drivers, model)
        elif act >= 0.97:
            world.run(LEASE_S + 1, 0.05)
            for offset in model.held_by("one") + model.held_by("two"):
                model.settled(offset, RELEASE)
    assert world.left() == [offset for offset, record in enumerate(model.records) if not record.end]
    assert len(world.stored_records("inbox.dead.app")) == sum(record.end == "dead" for record in model.records)


@pytest.mark.parametrize("seed", range(cases(30)))
def test_lease_table_matches_a_dict(seed, monkeypatch):
    chance = random.Random(seed)
    monkeypatch.setattr(timed_leases, "STALE_MAX", 2)
    holders = [holder_number("poll"), member_number("member", 1), member_number("other", 2)]
    table, plain = TimedLeases(NO_RETRIES, 0, 0), {}
    for now_ms in range(200):
        act, offsets = chance.random(), sorted(chance.sample(range(40), chance.randint(1, 15)))
        if act < 0.5:
            lease = chance.choice(holders), 1, now_ms + chance.randrange(20)
            table.put(offsets, TimedLease(*lease))
            plain |= dict.fromkeys(offsets, lease)
            continue
        if act < 0.75:
            offsets = []
            while some := table.due(now_ms, 3):
                assert len(some) < 6
                offsets += some
            assert set(offsets) == {offset for offset, lease in plain.items() if lease[2] <= now_ms}
        table.end(offsets)
        plain = {offset: lease for offset, lease in plain.items() if offset not in offsets}
        assert {at: (one.holder, one.attempt, one.until_ms) for at, one in table.leases.items()} == plain
        for holder in holders:
            assert table.of_holder(holder) == sorted(at for at, lease in plain.items() if lease[0] == holder)
        assert len(table._deadlines) <= 2 * 40 + 3


def test_member_keeps_its_leases_at_another_node():
    table = TimedLeases(NO_RETRIES, 0, 0)
    table.put([4, 5], TimedLease(member_number("member", 1), 1, 9))
    assert table.holds_all(member_number("member", 2), [4, 5])
    assert not table.holds_all(member_number("member", 2), [5, 6])
    assert not table.holds_all(member_number("other", 1), [4])


@pytest.mark.parametrize("verdict", [verdict for verdict in Verdict if verdict is not Verdict.LAPSE])
def test_verdict_counts_the_same_with_either_kind_of_lease(verdict):
    leased = transition(State.STARTED, Verdict.EXTEND, 1).attempts
    assert transition(State.TIMED, verdict, leased, 2) == transition(State.STARTED, verdict, 1, 2)


def test_only_a_started_message_uses_an_attempt_when_its_worker_dies():
    assert TRANSITIONS[State.RESERVED, Verdict.LAPSE] == (Fate.SUSPECT, 0)
    assert TRANSITIONS[State.STARTED, Verdict.LAPSE] == (Fate.SUSPECT, 1)


@pytest.mark.parametrize(("attempts_max", "fate"), [(0, Fate.BACKOFF), (3, Fate.BACKOFF), (2, Fate.DEAD)])
def test_failure_in_the_last_attempt_is_final(attempts_max, fate):
    assert transition(State.TIMED, Verdict.FAIL, 2, attempts_max).fate is fate
