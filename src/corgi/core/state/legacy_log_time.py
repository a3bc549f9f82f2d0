"""The rule of the LOG_TIME command. Below ``levels.ELAPSED_TIME``, the times in every table are log times."""

from corgi.base.ids import Elapsed
from corgi.core.state.group_state import GroupState
from corgi.core.state.retry_horizon import RetryHorizon


def set_time_back(state: GroupState, log_time_ms: int) -> None:
    """Correct a log time that ran ahead: clamp it, and every timestamp derived from it, to ``log_time_ms``."""
    state.log_time_was_ms = max(state.log_time_was_ms, state.log_time_ms)
    state.settled.set_time_back(log_time_ms, state.log_time_ms - log_time_ms, state.level)
    state.dedup_ids.set_time_back(state.log_time_ms - log_time_ms)
    state.log_time_ms = state.elapsed_ms = Elapsed(log_time_ms)
    state.timeline.correct(log_time_ms, state.applied, log_time_ms)
    for log in state.partitions.values():
        late = [(one, producer) for one, producer in log.producers.items() if producer.log_time_ms > log_time_ms]
        if late or log.cleaned.horizon_ms > log_time_ms:
            state.touch(log)
            log.cleaned = log.cleaned._replace(horizon_ms=min(log.cleaned.horizon_ms, log_time_ms))
        for one, producer in late:
            log.producers[one] = earlier = producer.copy()  # a snapshot may hold the old one
            earlier.log_time_ms = log_time_ms
    for key, cursor in list(state.cursors.items()):
        if cursor.log_time_ms > log_time_ms:
            state.cursors.put(key, cursor._replace(log_time_ms=log_time_ms))
    state.timers.set_time_back(log_time_ms)
    state.retry_horizon = RetryHorizon()
    state.transactions.set_time_back(log_time_ms)
    records = state.transaction_records
    late_records = [(key, record) for key, record in records.by_key.items() if record.log_time_ms > log_time_ms]
    records.commit({key: record._replace(log_time_ms=log_time_ms) for key, record in late_records})
