"""The index of timers by name agrees with the table, also after a snapshot."""

from corgi.base import levels
from corgi.base.jobs.origin_headers import keyed_name, named_timer_id
from corgi.core.state.delays.timer_keys import keyed_holders, new_key
from corgi.core.state.delays.timer_table import Timer, TimerTable

TOPIC = 17


def key_of(name, number):
    return new_key(TOPIC, number % 2, keyed_name(name, b"%d" % number), levels.NEWEST)


def found(table, name):
    return sorted(timer.offset for _, timer in filter(None, keyed_holders(table, named_timer_id(TOPIC, name), (0, 1))))


def test_name_finds_all_its_keys_in_a_loaded_table():
    table, loaded = TimerTable(), TimerTable()
    for number in range(1_500):
        table.add(key_of(b"a" if number < 1_400 else b"b", number), Timer(number, 0, TOPIC, number % 2))
    frozen = table.freeze()
    loaded.load(frozen.table.runs(), (), frozen.counts.items())
    for one in (table, loaded):
        one.pop(key_of(b"a", 0))
        one.add(key_of(b"a", 2_000), Timer(2_000, 0, TOPIC, 0))
        assert found(one, b"a") == [*range(1, 1_400), 2_000]
        assert found(one, b"b") == list(range(1_400, 1_500))
        assert found(one, b"c") == []
