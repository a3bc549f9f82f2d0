"""Spooled batches: each is stored exactly once, however its copies are reordered or repeated."""

from hypothesis import given
from hypothesis import strategies as st
from state_values import TOPIC, Driver, data

from corgi.base import errors, levels
from corgi.base.cluster.command import CommandKind
from corgi.base.ids import META
from corgi.base.records import encode_batch, restamped
from corgi.core.state.commands import encode_producers_expired
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.machine import Machine
from corgi.core.state.partitions.spooled import HOLES_MAX
from corgi.core.state.snapshots.snapshot import Capture
from corgi.core.state.snapshots.snapshot_restore import Restorer

PRODUCER = 7


def numbered(number: int, *, transactional: bool = False) -> bytes:
    """Return the producer's batch with this number. Each batch has two records."""
    return bytes(
        restamped(encode_batch([(None, b"x", (), 1)] * 2), PRODUCER, 0, 2 * number, transactional=transactional)
    )


def risen() -> Driver:
    driver = Driver(0)
    driver.machine.level = levels.SPOOLS
    return driver


def stores(driver: Driver, number: int, kind: CommandKind = CommandKind.SPOOLED) -> bool:
    log = driver.machine.partitions[TOPIC, 0]
    before = log.end
    driver.run(kind, data((0, numbered(number))))
    return log.end > before


@given(st.lists(st.tuples(st.integers(0, 12), st.booleans()), max_size=40))
def test_only_one_copy_is_stored(copies: list[tuple[int, bool]]) -> None:
    driver = risen()
    there: set[int] = set()
    for number, spooled in copies:
        new = number not in there if spooled else number == max(there, default=-1) + 1
        assert stores(driver, number, CommandKind.SPOOLED if spooled else CommandKind.DATA) == new
        there |= {number} if new else set()


def test_expired_producer_loses_no_spooled_messages() -> None:
    driver = risen()
    assert stores(driver, 1)
    driver.run(CommandKind.PRODUCERS_EXPIRED, encode_producers_expired(PRODUCER + 1, 2**60))
    assert not driver.machine.partitions[TOPIC, 0].producers
    assert stores(driver, 2, CommandKind.DATA)
    assert stores(driver, 0)


def test_holes_are_bounded_and_in_snapshots() -> None:
    driver = risen()
    assert all(stores(driver, number) for number in range(1, 3 * HOLES_MAX, 2))
    machine = driver.machine
    assert len(machine.partitions[TOPIC, 0].producers[PRODUCER].holes) == HOLES_MAX
    machine.take_appended()
    restorer, twin = Restorer(machine.group, machine.groups), Machine(machine.group, machine.groups)
    for kind, parts in Capture(machine).sections():
        restorer.take(kind, b"".join(parts))
    restorer.finish()
    restorer.adopt_into(twin)
    assert fingerprint(twin) == fingerprint(machine)
    assert all(stores(driver, number) for number in range(0, 3 * HOLES_MAX, 2))


def test_invalid_spooled_batch_is_refused() -> None:
    assert not stores(Driver(0), 0)
    for body in (
        b"?",
        data((0, b"short")),
        data((0, numbered(0, transactional=True))),
        data((0, numbered(0)), topic=META),
    ):
        assert risen().run(CommandKind.SPOOLED, body).error == errors.INVALID_ARGUMENT
