"""When a chaos run considers its cluster healed, and how long it waits for that."""

from collections.abc import Iterator
from typing import cast

import pytest
from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.client.corgi import Corgi
from corgi.lab.chaos import health
from corgi.wire.messages import GroupStatus, StatusReply

TWO, THREE = NodeId(2), NodeId(3)


def reply(node: int, *, voting: bool = True, **counters: float) -> StatusReply:
    group = GroupStatus(0, NodeId(1), 1, "follower", 9, 9, 0, 0, 1)
    peers = tuple((NodeId(peer), True, 0.0, 0.0) for peer in (1, 2, 3) if peer != node)
    return StatusReply("c1", NodeId(node), "corgi", 1.0, voting, peers, (group,), dict(counters))


class Told:
    """A stub cluster whose third node returns scripted replies. Each status request advances the clock by a second."""

    def __init__(self, third: Iterator[StatusReply], monkeypatch: pytest.MonkeyPatch) -> None:
        self.third = third
        self.time = 100.0
        monkeypatch.setattr(health.time, "monotonic", lambda: self.time)
        monkeypatch.setattr(health, "POLL_S", 0.0)

    async def status(self) -> list[StatusReply]:
        self.time += 1.0
        return [reply(1), reply(2), next(self.third)]

    async def healed(self, timeout_s: float) -> health.Healed:
        return await health.wait_healthy(cast("Corgi", self), 3, timeout_s)


async def test_progressing_backfill_extends_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    """Backfill may take far longer than the deadline for voting.

    The result reports when the node voted, when it had all values, and how much data it received.
    """

    def third() -> Iterator[StatusReply]:
        for _ in range(3):
            yield reply(3, voting=False)
        for repaired in range(80):
            yield reply(3, values_to_come=80 - repaired, repaired_values=repaired)
        yield reply(3, snapshot_bytes_received=1, learned_bytes=20, repaired_bytes=300, values_to_come=0)

    healed = await Told(third(), monkeypatch).healed(5.0)
    assert healed.voting_s == 4
    assert healed.whole_s == 84
    assert healed.received_bytes(THREE) == 321
    assert healed.received_bytes(TWO) == 0


def without_replica(**counters: float) -> StatusReply:
    group = GroupStatus(0, NodeId(1), 1, "absent", 0, -1_000, 0, 0, 1, replicas=(NodeId(1), TWO))
    return replace(reply(3, **counters), groups=(group,))


async def test_backfill_progress_extends_a_groups_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    third = [*(without_replica(repaired_values=n) for n in range(30)), reply(3)]
    assert (await Told(iter(third), monkeypatch).healed(5.0)).whole_s == 31


@pytest.mark.parametrize(
    ("stuck", "what"),
    [
        (reply(3, values_to_come=7, repaired_values=9), "node 3 misses 7 values"),
        (reply(3, values_missing=2), "node 3 misses 2 values"),
        (reply(3, voting=False), "node 3 does not vote"),
        (without_replica(), "node 3 has no replica of group 0"),
    ],
)
async def test_stalled_recovery_is_reported(stuck: StatusReply, what: str, monkeypatch: pytest.MonkeyPatch) -> None:
    told = Told(iter([stuck] * 100), monkeypatch)
    with pytest.raises(CorgiError, match=what):
        await told.healed(5.0)
    assert told.time < 110


async def test_backfill_does_not_excuse_a_node_that_does_not_vote(monkeypatch: pytest.MonkeyPatch) -> None:
    third = (reply(3, voting=False, values_to_come=100 - n, repaired_values=n) for n in range(100))
    with pytest.raises(CorgiError, match="node 3 does not vote; node 3 misses"):
        await Told(third, monkeypatch).healed(5.0)


async def test_intermittent_replies_are_not_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    """Values that the node received before it went silent do not count as progress when it answers again."""
    told = Told(iter([]), monkeypatch)
    third = reply(3, values_to_come=7, repaired_values=9)

    async def status() -> list[StatusReply]:
        told.time += 1.0
        assert told.time < 200
        return [reply(1), reply(2), *([third] if told.time % 2 else [])]

    monkeypatch.setattr(told, "status", status)
    with pytest.raises(CorgiError, match="timeout"):
        await told.healed(5.0)


async def test_endless_backfill_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node keeps repairing the same values without ever finishing."""
    third = (reply(3, values_to_come=7, repaired_values=n) for n in range(5 * health.PATIENCE_MAX + 9))
    with pytest.raises(CorgiError, match="node 3 misses 7 values"):
        await Told(third, monkeypatch).healed(5.0)
