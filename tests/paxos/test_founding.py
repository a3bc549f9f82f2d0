"""The founding protocol: single cases, and random schedules with crashes, lost disks and late messages."""

import random
from itertools import permutations

import pytest
from msgspec.structs import replace

from corgi.base.cluster.incarnation import EARLIER_RELEASE, FoundingState, Incarnation, same_history
from corgi.base.errors import CorgiError
from corgi.core.paxos.founding import Founding
from effort import cases


class Machines:
    """Nodes whose states survive a restart, and a clock."""

    def __init__(self, count: int = 3, start: str = "if-empty") -> None:
        self.members, self.now, self.made = tuple(range(1, count + 1)), 0.0, 0
        self.nodes: dict[int, Founding] = {}
        self.disks: dict[int, bytes] = {}
        self.recovering: set[int] = set()
        for node in self.members:
            self.wipe(node, start)

    def wipe(self, node: int, start: str = "if-empty", **fields: object) -> None:
        self.made += 1
        self.disks[node] = self.made.to_bytes(16)
        self.recovering.discard(node)
        self.restart(node, FoundingState(**{"start": start, "founders": self.members, **fields}))

    def restart(self, node: int, state: FoundingState | None = None) -> None:
        state = state or self.nodes[node].state
        self.nodes[node] = Founding(node, self.disks[node], state, recovering=lambda: node in self.recovering)

    def rejoin(self, node: int) -> None:
        incarnation = self.nodes[node].rejoins
        self.wipe(node, incarnation=incarnation)
        self.recovering.add(node)

    def run(self, *up: int, rounds: int = 12) -> None:
        up = up or self.members
        for _ in range(rounds):
            self.now += 0.1
            for node, peer in permutations(self.members, 2):
                if node in up and peer in up:
                    self.nodes[node].heard(peer, self.disks[peer], self.nodes[peer].shown, self.now)
                elif node in up:
                    self.nodes[node].missed(peer, "is not reachable")
            for node in up:
                self.nodes[node].advance(self.now)

    def ids(self) -> list[str | None]:
        return [one.state.incarnation and one.state.incarnation.id for one in self.nodes.values()]


def founded(count: int = 3) -> Machines:
    machines = Machines(count)
    machines.run()
    assert len(set(machines.ids())) == 1
    assert machines.ids()[0]
    return machines


@pytest.mark.parametrize("count", [1, 2, 3, 9])
def test_all_members_found_one_incarnation(count: int) -> None:
    assert len(founded(count).nodes[1].state.incarnation.disks) == count


def test_a_majority_of_empty_disks_waits_and_says_for_whom() -> None:
    machines = Machines()
    machines.run(1, 2, rounds=100)
    assert machines.ids() == [None] * 3
    assert machines.nodes[1].obstacles() == ["node 3 is not reachable"]
    assert machines.nodes[1].state.vacant


def test_explicit_bootstrap_needs_a_majority_and_admits_a_late_founder() -> None:
    machines = Machines(start="bootstrap")
    machines.run(3)
    assert machines.ids() == [None] * 3
    machines.run(2, 3)
    machines.run(1, 3)
    assert machines.ids() == [machines.ids()[2]] * 3
    assert machines.ids()[2]


def test_one_new_disk_rejoins() -> None:
    machines = founded()
    machines.wipe(1)
    machines.run(1, 2)
    assert machines.nodes[1].rejoins == machines.nodes[2].state.incarnation
    assert machines.ids()[0] is None


@pytest.mark.parametrize("start", ["if-empty", "bootstrap"])
def test_two_new_disks_wait_beside_a_survivor(start: str) -> None:
    machines = founded()
    machines.wipe(1, start)
    machines.wipe(2, start)
    machines.run()
    assert machines.ids()[:2] == [None, None]
    assert [machines.nodes[node].rejoins for node in (1, 2)] == [None, None]
    assert "corgi cluster recover" in machines.nodes[1].obstacles()[-1]


@pytest.mark.parametrize(
    ("founders", "members", "empty", "up"),
    [
        pytest.param(3, 3, [3], [1, 2, 3], id="one lost disk"),
        pytest.param(3, 3, [3], [1, 3], id="and one node down"),
        pytest.param(1, 3, [1], [1, 2, 3], id="the only founder of a grown cluster"),
        pytest.param(3, 5, [1, 2], [1, 2, 3, 4, 5], id="most founders of a grown cluster"),
        pytest.param(1, 3, [2, 3], [1, 2, 3], id="growth"),
    ],
)
def test_recovery_is_not_advised_without_evidence(founders: int, members: int, empty: list[int], up: list[int]) -> None:
    state = founded(founders).nodes[1].state
    machines = Machines(members)
    for node in set(machines.members) - set(empty):
        machines.restart(node, state)
    for node in empty:
        machines.wipe(node)
    machines.run(*up)
    obstacles = [obstacle for node in empty for obstacle in machines.nodes[node].obstacles()]
    assert obstacles
    assert not any("corgi cluster recover" in obstacle for obstacle in obstacles)


def test_a_second_new_disk_waits_for_the_first_to_recover() -> None:
    machines = founded()
    machines.wipe(1)
    machines.run(1, 3)
    machines.rejoin(1)
    machines.wipe(2)
    machines.run()
    assert machines.nodes[2].rejoins is None
    machines.recovering.clear()
    machines.run()
    assert machines.nodes[2].rejoins is not None


def test_a_second_bootstrap_is_refused_by_the_survivor() -> None:
    machines = founded()
    machines.wipe(1, "bootstrap")
    machines.wipe(2, "bootstrap")
    machines.run(1, 2)
    machines.run()
    one, two, three = machines.ids()
    assert one == two != three
    with pytest.raises(CorgiError, match="different histories"):
        machines.nodes[3].check_link(1, machines.nodes[1].shown)
    assert not machines.nodes[3].state.fenced


def test_added_members_rejoin_a_single_node() -> None:
    machines = Machines()
    machines.wipe(1, founders=(1,))
    machines.nodes[1].advance(0.0)
    machines.run(2, 3)
    assert machines.ids()[1:] == [None, None]
    machines.run()
    assert machines.nodes[2].rejoins == machines.nodes[3].rejoins == machines.nodes[1].state.incarnation


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"founders": (1, 2, 3, 4)}, "lists the members 1, 2, 3, 4"),
        ({"origin": "backup-1"}, "was restored from backup backup-1"),
        ({"start": "rejoin"}, "was started with --rejoin"),
    ],
)
def test_a_member_that_differs_prevents_the_founding(fields: dict, reason: str) -> None:
    machines = Machines()
    machines.wipe(3, **fields)
    machines.run()
    assert machines.ids() == [None] * 3
    assert reason in machines.nodes[1].obstacles()[0]


def test_a_restored_node_never_adopts_an_empty_history() -> None:
    machines = founded()
    machines.wipe(1, origin="backup-1")
    machines.run()
    assert (machines.ids()[0], machines.nodes[1].rejoins) == (None, None)
    assert "not restored from backup backup-1" in machines.nodes[1].obstacles()[0]


def test_a_cluster_of_an_earlier_release_counts_as_a_history() -> None:
    machines = Machines()
    for node in (2, 3):
        machines.restart(node, EARLIER_RELEASE)
    machines.run()
    assert machines.nodes[1].rejoins == Incarnation()
    with pytest.raises(CorgiError, match="different histories"):
        machines.nodes[2].check_link(1, founded().nodes[1].shown)


@pytest.mark.parametrize("old", ["", "upgraded-1", "founded"])
def test_a_recovery_fences_voters_and_redirects_new_disks(old: str) -> None:
    machines, recovered = Machines(), Incarnation("new", (3,), replaces=(old,))
    for node, incarnation in ((1, Incarnation(old)), (2, Incarnation(old)), (3, recovered)):
        machines.restart(node, FoundingState(incarnation))
    machines.recovering.add(2)
    machines.run()
    assert [one.state.fenced for one in machines.nodes.values()] == [True, False, False]
    assert machines.nodes[2].rejoins == recovered


def test_only_an_upgraded_id_matches_a_node_without_one() -> None:
    assert same_history("", "upgraded-1")
    assert not same_history("upgraded-2", "upgraded-1")
    assert not same_history("a" * 32, "")


def test_a_state_that_cannot_be_stored_is_never_shown() -> None:
    def refuse(_: FoundingState) -> None:
        raise CorgiError("disk-full")

    state = FoundingState(start="if-empty", founders=(1, 2))
    founding = Founding(1, bytes(16), state, refuse)
    with pytest.raises(CorgiError):
        founding.heard(2, b"2" * 16, replace(state, promised=(4, "32")), 0.0)
    assert founding.shown == state


@pytest.mark.parametrize("start", ["if-empty", "bootstrap"])
@pytest.mark.parametrize("wipes", [False, True])
def test_random_schedules_found_at_most_one_cluster(start: str, wipes: bool) -> None:
    for seed in range(cases(150)):
        chance = random.Random(seed)
        machines, in_flight = Machines(chance.choice((2, 3, 3, 5)), start), []
        kept = chance.choice(machines.members)  # its disk is never lost
        founders: dict[tuple[str, int], bytes] = {}
        for _ in range(chance.choice((30, 300))):
            machines.now += chance.random() * 0.2
            node, peer = chance.sample(machines.members, 2)
            step, founding = chance.random(), machines.nodes[node]
            if step < 0.42:
                in_flight.append((peer, node, machines.disks[node], founding.shown))
            elif step < 0.84 and in_flight:
                to, *message = in_flight.pop(chance.randrange(len(in_flight)))
                machines.nodes[to].heard(*message, machines.now)
            elif step < 0.9:
                founding.missed(peer, "is not reachable")
            elif step < 0.97:
                machines.restart(node)
            elif wipes and node != kept:
                machines.wipe(node, start)
            for one, found in zip(machines.members, machines.ids(), strict=True):
                listed = found and one in dict(machines.nodes[one].state.incarnation.disks)
                if listed:  # a listed founder's votes must never be forgotten
                    assert founders.setdefault((found, one), machines.disks[one]) == machines.disks[one], seed
        if not wipes:
            machines.run(rounds=60)
            assert len(set(machines.ids())) == 1, seed
            assert machines.ids()[0], seed
        elif start == "if-empty":
            assert len({found for found, _ in founders}) <= 1, seed


@pytest.mark.parametrize(
    ("beginning", "original"), [({}, True), ({"origin": "backup"}, False), ({"replaces": ("earlier",)}, False)]
)
def test_joined_node_learns_how_its_history_began(beginning: dict[str, object], original: bool) -> None:
    machines = Machines(2)
    machines.restart(1, FoundingState(Incarnation("id", (1,), **beginning)))
    machines.restart(2, FoundingState(Incarnation("id")))
    assert not machines.nodes[2].state.incarnation.is_original
    machines.run()
    assert machines.nodes[2].state == machines.nodes[1].state
    assert machines.nodes[2].state.incarnation.is_original == original


@pytest.mark.parametrize("id_", ["", "upgraded-1"])
def test_history_of_an_earlier_release_is_original(id_: str) -> None:
    assert Incarnation(id_).is_original
