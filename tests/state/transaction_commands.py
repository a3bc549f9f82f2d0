"""Builders of transaction commands for tests of the state machine."""

from state_values import TOPIC, Driver, batch

from corgi.base.cluster.command import CommandKind
from corgi.base.errors import BY_NUMBER
from corgi.core.state.atomic.transaction_rules import StagedCheckpoint, encode_marker, encode_transaction_open
from corgi.core.state.commands import Owner, encode_owner
from corgi.core.state.consumers.cursors import CursorKey

PID = 700
KEY = CursorKey("billing", TOPIC, 3, 0)


def code(number: int) -> str:
    return BY_NUMBER[number].code if number else "ok"


def begin(
    driver: Driver,
    number: int,
    *partitions: int,
    pid: int = PID,
    epoch: int = 0,
    staged: tuple[StagedCheckpoint, ...] = (),
) -> str:
    body = encode_transaction_open(pid, epoch, number, [(TOPIC, p) for p in partitions], staged)
    return code(driver.run(CommandKind.TRANSACTION_OPEN, body).error)


def end(driver: Driver, number: int, *, commit: bool, pid: int = PID, epoch: int = 0) -> str:
    body = encode_marker(pid, epoch, number, 5, commit=commit)
    return code(driver.run(CommandKind.MARKER, body).error)


def checkpoint(offset: int, version: int = -1, epoch: int = 1, member: str = "m") -> StagedCheckpoint:
    return StagedCheckpoint("billing", int(TOPIC), 3, 0, epoch, member, version, offset)


def owned(records: int = 10) -> Driver:
    driver = Driver(3, 11)
    driver.append(3, batch(records))
    driver.run(CommandKind.OWNER, encode_owner(Owner("billing", int(TOPIC), 3, 0, 1, "m")))
    return driver
