"""The forms of settlements that releases before 0.6.0 write and read. Their texts here must never change."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.jobs.legacy_settlements import decode_request
from corgi.base.jobs.settlements import Cause, Mode, Verdict
from corgi.base.records import decode_batch
from corgi.core.state.queues.settlement_records import SettledKey, Settlement, encode_settlement, read_settlement
from corgi.wire.queue_messages import SettleMessages

LEVEL_5 = levels.Level(5)
DONE = ((0, 1),)
TRIES = ((0, 1, 0),)
RELEASED = "returned without counting an attempt"
POSTPONED = "postponed without counting an attempt"
RECORDS = [  # with the `by` and `why` of a release
    (Settlement(DONE, by="worker"), "worker", []),
    (Settlement(DONE, by="ops", cause=Cause.PURGE), "purge:ops", []),
    (Settlement(DONE, by="ops", cause=Cause.CANCELLATION), "cancelled by an operator:ops", []),
    (Settlement(DONE, cause=Cause.LIMITS), "limits of the queue", []),
    (Settlement(DONE, cause=Cause.RETENTION), "retention", []),
    (Settlement(DONE, cause=Cause.EXPIRY), "expiry of the message", []),
    (Settlement(DONE, cause=Cause.NOTHING_TO_DELIVER), "skipped", []),
    (Settlement(reset=3, cause=Cause.RESET), "reset", []),
    (Settlement(leased=((0, 1, 9, 1),), cause=Cause.TIMED_LEASE), "timed lease", []),
    (Settlement(DONE, by="worker", why=((0, POSTPONED),)), "worker", [[0, POSTPONED]]),  # a dead letter
    (Settlement(tries=TRIES, verdicts=((0, Verdict.POSTPONE),)), "", [[0, POSTPONED]]),
    (
        Settlement(tries=TRIES, by="ops", cause=Cause.RUN_NOW, verdicts=((0, Verdict.RELEASE),)),
        "expedited by an operator:ops",
        [[0, RELEASED]],
    ),
]
NAMES = st.builds(
    str.__add__,
    st.sampled_from([by.partition(":")[0] for _, by, _ in RECORDS]),
    st.sampled_from(["", ":", ":x", "/member"]),
)


def stored(settlement: Settlement, level: levels.Level) -> bytes:
    [record] = decode_batch(encode_settlement(SettledKey("g", 1, 0), settlement, 0, level))
    return record.value


def request(**fields) -> SettleMessages:
    return SettleMessages(1, 0, "g", **{"done": (0,), **fields})


@pytest.mark.parametrize("level", [LEVEL_5, levels.SETTLEMENT_FIELDS])
@pytest.mark.parametrize(("settlement", "by", "why"), RECORDS)
def test_every_level_stores_what_releases_read(settlement, by, why, level):
    value = stored(settlement, level)
    fields = msgspec.msgpack.decode(value)
    assert fields[8:10] == [by, why]
    assert read_settlement(value) == settlement
    if level == LEVEL_5:
        assert len(fields) == (17 if settlement.leased else 15)


@given(NAMES)
def test_no_name_becomes_a_cause(name):
    settlement = Settlement(DONE, by=name)
    assert read_settlement(stored(settlement, levels.SETTLEMENT_FIELDS)) == settlement
    assert read_settlement(stored(settlement, LEVEL_5)).cause == Cause.CONSUMER


def test_stored_failure_of_a_worker_named_purge_keeps_its_name():
    settlement = Settlement(tries=TRIES, by="purge", why=((0, "declined"),))
    assert read_settlement(msgspec.msgpack.encode(msgspec.structs.astuple(settlement)[:15])) == settlement


@pytest.mark.parametrize(
    ("fields", "old_fields"),
    [
        ({"worker": "ops", "cause": Cause.PURGE}, {"worker": "purge:ops"}),
        (
            {
                "dead": ((1, "no"),),
                "mode": Mode.HOLDER,
                "tracebacks": ((1, "frames"),),
                "history": "h",
                "cause": Cause.CONSUMER,
            },
            {"dead": ((1, "no\0traceback\0frames"),), "history": "h"},
        ),
    ],
)
def test_request_in_the_old_form_is_decoded(fields, old_fields):
    assert decode_request(request(**old_fields)) == request(**fields)


@pytest.mark.parametrize(
    "fields",
    [
        {"cause": Cause.RETENTION},
        {"cause": Cause.CANCELLATION},
        {"cause": Cause.PURGE, "again": ((1, 0),)},
        {"cause": Cause.PURGE, "attempts_max": 1},
        {"cause": Cause.CONSUMER, "tracebacks": ((0, "frames"),)},
    ],
)
def test_contradictory_request_is_refused(fields):
    with pytest.raises(CorgiError, match="invalid-argument"):
        request(**fields).check()


@pytest.mark.parametrize(
    ("fields", "mode"),
    [
        ({}, Mode.SESSION),
        ({"dead": ((1, "no"),)}, Mode.HOLDER),
        ({"extended": ((1, 5),)}, Mode.HOLDER),
        ({"attempts_max": 5}, Mode.RECEIPTS),
    ],
)
def test_mode_is_a_field_that_the_old_form_implies(fields, mode):
    current = request(cause=Cause.CONSUMER, mode=mode, **fields)
    current.check()
    assert decode_request(request(**fields)) == current
    with pytest.raises(CorgiError, match="invalid-argument"):
        request(cause=Cause.CONSUMER, mode=Mode.SESSION if mode else Mode.RECEIPTS, **fields).check()
