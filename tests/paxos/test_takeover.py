"""The timing of a replica's attempts to take over leadership."""

import pytest

from corgi.base.ids import GroupId, NodeId
from corgi.base.limits import RANK_DELAY_S
from corgi.core.paxos.quorum import Members
from corgi.core.paxos.takeover import BACKOFF_MAX_S, Takeover
from idle_links import IdleLinks


class Host(IdleLinks):
    """A stub host with a frozen clock, whose jitter is always the mean value."""

    def __init__(self, round_s: float = 0.0) -> None:
        self._round_s = round_s
        self.wake_ups: list[float] = []
        self.active: set[int] = set()

    def round_s(self) -> float:
        return self._round_s

    def now(self) -> float:
        return 100.0

    def jitter(self) -> float:
        return 0.5

    def wake_at(self, when: float) -> None:
        self.wake_ups.append(when)


def takeover_of(host: Host) -> Takeover:
    return Takeover(GroupId(0), NodeId(1), Members(map(NodeId, (1, 2, 3))), host)  # type: ignore[arg-type]


def test_early_tick_asks_again_for_a_wake_up() -> None:
    host = Host()
    takeover = takeover_of(host)
    takeover.plan(1.0)
    planned = host.wake_ups.pop()
    assert not takeover.due(planned - 0.5)
    assert host.wake_ups == [planned]
    assert takeover.due(planned)


def test_duelling_proposers_back_off_up_to_a_limit() -> None:
    takeover = takeover_of(Host())

    def wait_s() -> float:
        takeover.back_off()
        assert not takeover.plan(0.0)
        assert takeover.at is not None
        found = takeover.at - 100.0
        takeover.drop()
        return found

    waits = [wait_s() for _ in range(7)]
    assert waits == pytest.approx([0.02, 0.04, 0.08, 0.16, 0.32, BACKOFF_MAX_S, BACKOFF_MAX_S])
    takeover.won()
    assert wait_s() == pytest.approx(0.02)


@pytest.mark.parametrize(("late", "expected_s"), [(False, RANK_DELAY_S), (True, 4.0)])
def test_only_late_promises_lengthen_the_rank_delay_until_a_ballot_wins(late: bool, expected_s: float) -> None:
    takeover = takeover_of(Host())
    for _ in range(20):
        if late:
            takeover.late_promise(None)
        takeover.back_off()
    assert takeover.turn_s == expected_s
    takeover.ended()
    assert (takeover.turn_s, takeover.plan(0.0)) == (RANK_DELAY_S, True)


def test_takeover_delay_adapts_to_the_vote_time() -> None:
    assert takeover_of(Host()).turn_s == RANK_DELAY_S
    assert takeover_of(Host(0.2)).turn_s == 0.2


def test_preempted_proposer_lets_the_other_win() -> None:
    takeover = takeover_of(Host(0.2))
    assert not takeover.plan(0.01)
    takeover.overtaken(None)
    assert takeover.at == pytest.approx(100.4)
    assert not takeover.due(100.39)
    assert takeover.due(100.41)
