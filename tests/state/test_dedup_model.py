"""Deduplication IDs, compared with a model that keeps every publish in a dictionary."""

from collections.abc import Iterator
from random import Random
from typing import NamedTuple

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from restarting_driver import RestartingDriver
from state_values import TOPIC, batch, encode_log_time

from corgi.base import levels
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.limits import CLOCK_SKEW_MS_MAX
from corgi.core.state.data_records import data_record
from corgi.core.state.delays import dedup
from corgi.core.state.delays.dedup import DedupEntry, Published

pytestmark = pytest.mark.long


STEPS = 70
IDS = 12
IDS_MAX = 8
DAY_MS = 86_400_000


class Entry(NamedTuple):
    published: Published
    until_ms: int


class Model:
    """The table may forget an entry once the retries of its call are over. The model is told when it has.

    From level 5 on, windows count in true time.
    Below it, they count every advance of log time, and a correction of log time leaves them as they are.
    """

    def __init__(self, level: levels.Level) -> None:
        self.entries: dict[bytes, Entry] = {}
        self.end = 0
        self.log_time_ms = 0
        self._now_ms = 0
        self._level = level

    def pass_time(self, true_ms: int, date_ms: int) -> None:
        if self._level < levels.ELAPSED_TIME:
            self._now_ms += max(date_ms - self.log_time_ms, 0)
            self.log_time_ms = max(date_ms, self.log_time_ms)
            return
        self._now_ms = true_ms
        if not 0 <= self.log_time_ms - date_ms <= CLOCK_SKEW_MS_MAX:
            self.log_time_ms = date_ms

    def correct(self, date_ms: int) -> None:
        if self._level < levels.ELAPSED_TIME:
            self.log_time_ms = date_ms

    def forget(self, id_: bytes) -> None:
        until_ms = self.entries.pop(id_).until_ms
        assert until_ms + levels.remembered_ms(self._level) <= self._now_ms, "forgotten too early"

    def publish(self, claim: DedupEntry, *, valid: bool) -> str:
        entry, now_ms = self.entries.get(claim.id), self._now_ms
        if entry is not None and (entry.published.token == claim.token or now_ms < entry.until_ms):
            return "duplicate"
        if entry is None and len(self.entries) >= IDS_MAX:
            return "too-many-dedup-ids"
        if not valid:
            return "partition-not-open"
        published = Published(claim.token, self.log_time_ms, self.end if claim.due_ms == -1 else -1, claim.due_ms)
        self.entries[claim.id] = Entry(published, now_ms + claim.window_ms)
        self.end += 1
        return "ok"


def publish(driver: RestartingDriver, model: Model, claim: DedupEntry, *, valid: bool = True) -> str:
    body = encode_data([(TOPIC, 0 if valid else 9, batch())], (), [data_record(claim)])
    result, ids = driver.code(CommandKind.DATA, body), driver.machine.dedup_ids
    model.pass_time(driver.now_ms, driver.date_ms)
    for id_ in [id_ for id_ in model.entries if ids.find(id_) is None]:
        model.forget(id_)
    assert result == model.publish(claim, valid=valid)
    assert {id_: ids.find(id_) for id_ in model.entries} == {id_: one.published for id_, one in model.entries.items()}
    assert (len(ids), driver.log.end) == (len(model.entries), model.end)
    return result


def correct_log_time(driver: RestartingDriver, model: Model) -> None:
    model.pass_time(driver.now_ms, driver.date_ms)
    assert driver.code(CommandKind.LOG_TIME, encode_log_time(model.log_time_ms, driver.date_ms)) == "ok"
    model.correct(driver.date_ms)


@pytest.fixture(scope="module")
def small_table() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dedup, "IDS_MAX", IDS_MAX)
        yield


@pytest.mark.parametrize("level", range(levels.DATA_RECORDS, levels.NEWEST + 1))
@pytest.mark.usefixtures("small_table")
@given(seed=st.integers(0, 2**32))
@example(seed=1)
def test_deduplication_matches_a_model(level: levels.Level, seed: int) -> None:
    chance, model, driver = Random(seed), Model(level), RestartingDriver(level)
    model.pass_time(driver.now_ms, driver.date_ms)
    remembered_ms = levels.remembered_ms(level)
    for _ in range(STEPS):
        driver.now_ms += chance.choice([0, 0, 0, 1, 1, 1, 2, 2, remembered_ms // 4, remembered_ms - 2])
        action = chance.random()
        if action < 0.05:
            driver.restart()
        elif action < 0.12:
            driver.step_ms = chance.choice([0, 0, 2, CLOCK_SKEW_MS_MAX, DAY_MS])
        elif action < 0.22:
            correct_log_time(driver, model)
        id_, token = chance.randrange(IDS).to_bytes(16), chance.randrange(3).to_bytes(12)
        claim = DedupEntry(id_, token, chance.choice([0, 1, 3, remembered_ms]), chance.choice([-1, -1, 0, 7]))
        publish(driver, model, claim, valid=chance.random() < 0.9)
    for number in range(IDS, 2 * IDS):  # a full table recovers
        driver.now_ms += DAY_MS
        result = publish(driver, model, DedupEntry(number.to_bytes(16), bytes(12), 0))
    assert result == "ok"
