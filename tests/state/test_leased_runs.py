"""Leases on runs of offsets, compared with a model that applies a settlement message by message."""

import random

import msgspec
import pytest

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.records import read_batch
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues import retry_table, settled
from corgi.core.state.queues.settled import Settled, Try, ranges_of, settle
from corgi.core.state.queues.settled_sets import SettledSets
from corgi.core.state.queues.settlement_records import (
    SettledKey,
    Settlement,
    encode_settlement,
    lease_runs,
    read_settlement,
    stored_form,
)
from effort import cases

END = 60
KEY = SettledKey("app", TopicId(16), 0)
MEMBER, RECEIPT = 7 << 16 | 1, 7 << 16
LEVEL_4 = levels.Level(4)


def by_message(done, tries, settlement, capacity):
    """Return the settled offsets and the retry table after a settlement, or None if it is refused."""
    done = done | {at for first, end in settlement.done for at in range(first, end)}
    entries = [(at, Try(when, count)) for at, when, count in settlement.tries]
    for first, end, until, attempt in settlement.leased:
        entries += [(at, Try(until, attempt, settlement.holder)) for at in range(first, end)]
    entries = [(at, one) for at, one in entries if at < END and at not in done]
    unused = {at for at, one in entries if one.not_before_ms and not one.attempts}
    tries = {at: one for at, one in tries.items() if at not in done | unused}
    for at, one in entries:
        if at in unused:
            continue
        if at in tries or len(tries) < capacity * (2 if settlement.holder else 1):
            tries[at] = one
        elif settlement.holder == RECEIPT:
            return None
    return done, tries


def random_settlement(chance):
    """Return a settlement that postpones no job, because level 4 cannot store that."""
    firsts = [chance.randrange(END + 5) for _ in range(chance.randrange(3))]
    holder = chance.choice((0, MEMBER, RECEIPT))
    retries = [(when, count) for when in (0, 1, 9) for count in range(3) if count or when < 9]
    return Settlement(
        ranges_of(chance.sample(range(END), chance.choice((0, 0, 0, 1, 3)))),
        tuple((chance.randrange(END + 5), *chance.choice(retries)) for _ in range(len(firsts))),
        leased=tuple(
            (at, at + chance.randrange(1, 15), 50, chance.choice((0 if holder else 1, 1, 2))) for at in firsts
        ),
        holder=holder,
    )


@pytest.mark.long
@pytest.mark.parametrize("seed", range(cases(60)))
def test_runs_equal_single_messages_at_both_levels(seed, monkeypatch):
    chance = random.Random(seed)
    capacity = chance.choice((3, 10, 1_000))
    monkeypatch.setattr(settled, "TRIES_MAX", capacity)
    monkeypatch.setattr(retry_table, "PAGE_ENTRIES", chance.choice((1, 2, 512)))
    model, sets = (set(), {}), dict.fromkeys((LEVEL_4, levels.NEWEST), Settled())
    for _ in range(80):
        settlement = random_settlement(chance)
        expected = by_message(*model, settlement, capacity)
        for level, before in sets.items():
            stored = as_stored(settlement, level, 0)
            if expected is None:
                with pytest.raises(CorgiError, match="already waiting"):
                    settle(before, stored, Offset(END), level)
            else:
                after = sets[level] = settle(before, stored, Offset(END), level)
                assert ({at for at in range(END) if after.has(at)}, dict(after.tries.entries())) == expected
        model = expected or model


def as_stored(settlement, level, shift_ms):
    """Level 4 had a lease for each message, and its deadlines in log time."""
    if level >= levels.LEASED_RUNS:
        return stored_form(settlement, shift_ms)
    given = [(at, until, attempt) for first, end, until, attempt in lease_runs(settlement) for at in range(first, end)]
    return msgspec.structs.replace(settlement, given=tuple(given), leased=())


def stored_value(settlement, level, shift_ms=0):
    [record] = read_batch(encode_settlement(KEY, as_stored(settlement, level, shift_ms), 0))
    return record.value


def test_run_is_one_entry_of_the_command():
    sizes = [len(stored_value(Settlement(leased=((0, end, 9, 1),)), levels.NEWEST)) for end in (300, 10_000)]
    assert sizes[0] == sizes[1]


@pytest.mark.parametrize(("level", "expected"), [(LEVEL_4, {}), (levels.NEWEST, {0: Try(900, 1, MEMBER)})])
def test_runs_apply_in_elapsed_time_and_only_from_level_5(level, expected):
    value = stored_value(Settlement(leased=((0, 1, 900, 1),), holder=MEMBER), levels.NEWEST, -5_000)
    assert read_settlement(value).leased == ((0, 1, 5_900, 1),)
    log = PartitionLog(KEY.topic, 0)
    log.end = Offset(END)
    assert dict(SettledSets().stage(KEY, value, log, level).tries) == expected
