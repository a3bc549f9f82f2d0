"""Producer ids across restarts."""

from types import SimpleNamespace

from corgi.base.limits import CLOCK_SKEW_MS_MAX
from corgi.broker.service.new_producers import NewProducers

DATE_MS = 1_700_000_000_000
LIFE_MS = 2 * CLOCK_SKEW_MS_MAX


def ids_of_one_life(start_ms, first_at_ms=0, log_time_ms=0):
    """Issue an id every 100 ms, while nothing is stored."""
    uptime_ms = 0
    host = SimpleNamespace(
        options=SimpleNamespace(node=1, boot=start_ms),
        driver=None,
        clock=SimpleNamespace(now=lambda: uptime_ms / 1000),
        wall_ms=lambda: start_ms + uptime_ms,
    )
    producers = NewProducers(host, None)
    producers._log_time_ms = log_time_ms
    uptime_ms = first_at_ms
    ids = []
    while uptime_ms < LIFE_MS:
        ids.append(producers.next())
        uptime_ms += 100
    return ids


def test_ids_grow_when_a_restarted_node_adopts_an_earlier_date():
    ids = ids_of_one_life(DATE_MS) + ids_of_one_life(DATE_MS + LIFE_MS - CLOCK_SKEW_MS_MAX)
    assert ids == sorted(set(ids))


def test_id_that_has_stored_data_is_not_issued_again_after_a_short_life():
    used = ids_of_one_life(DATE_MS)[0]
    assert min(ids_of_one_life(DATE_MS, first_at_ms=1_000, log_time_ms=DATE_MS + 600)) > used
