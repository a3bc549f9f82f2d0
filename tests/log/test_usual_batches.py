"""The journal's short path for small records, compared with the general layout."""

from hypothesis import given
from hypothesis import strategies as st
from log_world import Log, accept, state

from corgi.core.log.writer import COPY_BELOW, UNHURRIED_BYTES_MAX

RECORDS = st.tuples(
    st.integers(0, 300) | st.sampled_from([3000, 4000, COPY_BELOW]), st.sampled_from([False] * 5 + [True])
)


def write(log: Log, rounds) -> list:
    batches = []
    for records in rounds:
        for size, lazy in records:
            log.journal.append(accept(1, bytes([size % 251]) * size, lazy=lazy))
        while log.journal.pending:
            if not log.journal.segments_ahead:
                log.prepare()
            batch = log.journal.take(0.0)
            (log.journal.synced if batch.sync else log.journal.written)(batch)
            records = [[record.position for record in part] for part in (batch.records, batch.early, batch.late)]
            batches.append((batch[:4], b"".join(batch.buffers), batch.sync, records, log.journal.urgent))
    closing = log.journal.take(1.0, close=True)
    return [*batches, closing and b"".join(closing.buffers)]


@given(st.lists(st.lists(RECORDS, min_size=1, max_size=5), max_size=12))
def test_short_path_writes_the_same_batches(rounds) -> None:
    short, general = (Log(24 * 1024, lambda: [state()]) for _ in range(2))
    general.journal._place_usual = lambda: None
    assert write(short, rounds) == write(general, rounds)


def test_unhurried_record_asks_for_no_write_and_joins_the_next() -> None:
    log = Log()
    first, second = accept(1), accept(2)
    first.unhurried = True
    log.journal.append(first)
    assert not log.journal.urgent
    log.journal.append(second)
    assert log.journal.urgent
    assert list(log.write().records) == [first, second]
    assert not log.journal.urgent


def test_many_unhurried_bytes_ask_for_a_write() -> None:
    journal = Log(4 * UNHURRIED_BYTES_MAX).journal
    record = accept(1, bytes(UNHURRIED_BYTES_MAX))
    record.unhurried = True
    journal.append(record)
    assert journal.urgent
