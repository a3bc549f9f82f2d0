"""Simulations of whole clusters: short runs, their required coverage, and the seeds that once failed."""

import json
import os
from collections import Counter
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

import pytest

from corgi.lab.sim.checks.catalog import OF_CLIENTS, OF_STEPS
from corgi.lab.sim.clients.queue_features import JOBS, ONCE, POLLS, TIMERS, draw_features
from corgi.lab.sim.faults import KINDS
from corgi.lab.sim.focus import FOCUSES
from corgi.lab.sim.report import explain
from corgi.lab.sim.run import OPERATIONS_PER_S, Options, run_seed
from corgi.lab.sim.world import World
from effort import CAMPAIGN

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

SEEDS, CHUNK = (200, 20) if CAMPAIGN else (5, 5)
FAILED_ONCE = [
    line.split()[0]
    for line in (Path(__file__).parent / "seeds.txt").read_text().splitlines()
    if line and not line.startswith("#")
][0 if CAMPAIGN else -1 :]  # only the newest, since code changes alter what older seeds exercise


def run(first: int, count: int, options: Options | None = None) -> Counter[str]:
    """Assert that all seeds pass, and return their combined coverage."""
    coverage: Counter[str] = Counter()
    for seed in range(first, first + count):
        result = run_seed(seed, options)
        assert result.ok, explain(result)
        assert result.seconds >= result.options.phases.seconds_min
        assert (
            not (result.options.minimum and result.options.background)
            or result.operations >= OPERATIONS_PER_S * result.seconds
        )
        assert result.faults >= 1
        coverage.update(result.coverage)
        coverage.update({f"judged {name}": cases for name, cases in result.tally.judged.items()})
    return coverage


def run_until_met(counters: Collection[str], first: int, least: int, most: int, options: Options) -> None:
    """Run at least ``least`` seeds, and up to ``most``, until all ``counters`` are covered. Every seed must pass.

    Outside a campaign, run only one short seed.
    """
    if not CAMPAIGN:
        run(first, 1, replace(options, short=True))
        return
    coverage: Counter[str] = Counter()
    for ran in range(most):
        if ran >= least and all(coverage[name] for name in counters):
            return
        coverage += run(first + ran, 1, options)
    assert not [name for name in counters if not coverage[name]]


# Events that 20 seeds must cover for their result to be meaningful.
COVERED = (
    "takeovers",
    "reproposals",
    "guard_refusals",
    "forwarded",
    "polite_refusals",
    "learned_slots",
    "resubmitted",
    "cold_reads",
    "snapshots",
    "compaction_commands",
    "levels_noted",
)
# Events that all seeds together must cover, in addition to those in RARE_EVENTS.
RARE_FAULTS = {"mumble", "clock-jump", "header-flip", "old-disk", "outvote"}
COVERED_BY_ALL = (
    *COVERED,
    *(f"fault {kind}" for kind in KINDS if kind not in RARE_FAULTS),
    *(f"judged {name}" for name in (*OF_STEPS, *OF_CLIENTS)),
    "backup_groups_read",
    "conflicts",
    "damaged_records",
    "disk_full",
    "failed_syncs",
    "forwards_refused",
    "graceful_stops",
    "jobs_handled",
    "log_starts",
    "loop_stalls",
    "own_gaps",
    "recoveries",
    "refused_copies",
    "refused_gaps",
    "relayed",
    "repaired_values",
    "retransmits",
    "schedules_fired",
    "segments_freed",
    "segments_rewritten",
    "snapshot_installs",
    "snapshot_restarts",
    "snapshots_anchored",
    "snapshots_preferred",
    "stale_accepts",
    "step_downs",
    "torn_writes",
    "values_moved",
    "votes_copied",
    "votes_withheld",
    "wiped_disks",
)


@pytest.fixture
def suite(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Path:
    """Return a folder that all processes of this test run share, and all parts of a campaign."""
    base = tmp_path_factory.getbasetemp()
    shared = base.parent if "PYTEST_XDIST_WORKER" in os.environ else base
    folder = Path(pytestconfig.option.journal or shared) / "sim-coverage"
    folder.mkdir(exist_ok=True)
    return folder


@pytest.mark.parametrize("first", range(1, SEEDS + 1, CHUNK))
def test_seeds_pass(first: int, suite: Path) -> None:
    """The last chunk to finish checks the combined coverage of all chunks."""
    coverage = run(first, CHUNK, Options(short=True))
    assert not [name for name in COVERED if not coverage[name]]
    if not CAMPAIGN:
        return
    beside = suite / f"{first}.unfinished"
    beside.write_text(json.dumps(coverage))
    beside.rename(suite / f"{first}.json")
    known = list(suite.glob("*.json"))
    if len(known) == SEEDS // CHUNK:
        total = sum((Counter(json.loads(path.read_text())) for path in known), Counter[str]())
        assert not [name for name in COVERED_BY_ALL if not total[name]]


FIRST_RARE_SEED = 317  # this seed and the next three check for cold damage, as one seed in three does
# Events that random seeds rarely cover: the options that provoke each, and the counters that show it.
RARE_EVENTS = {
    "gaps are filled with no-ops": (Options(rough=True, faults=("mumble",)), ("fault mumble", "noop_fills")),
    "torn tails are cut": (Options(faults=("power", "power-all")), ("torn_writes", "tail_cuts")),
    "lost disks recover": (
        Options(faults=("wipe", "kill", "clock-jump")),
        ("fault clock-jump", "recoveries", "wiped_disks"),
    ),
    "old disks are detected": (Options(faults=("old-disk", "kill")), ("old_disks", "old_disks_behind_restarts")),
    "damaged values are repaired": (
        Options(faults=("bit-flip", "kill")),
        ("flipped_values", "damaged_records", "repaired_values", "repaired_in_place"),
    ),
    "damaged votes are reported": (
        Options(rough=True, faults=("bit-flip", "mumble")),
        ("faulty_votes_told",),
    ),
    "lower votes beside damaged ones are distinguished": (
        Options(faults=("outvote",)),
        ("fault outvote", "faulty_votes_told", "outvoted_values_told"),
    ),
    "cold damage is found": (Options(faults=("bit-flip",)), ("scrub_passes", "scrub_damaged")),
    "holes are repaired while a node runs": (
        Options(faults=("header-flip",)),
        ("fault header-flip", "scrub_holes", "reaffirmed"),
    ),
    "lost records are recovered": (
        Options(faults=("header-flip", "lost-segment")),
        ("log_holes", "recoveries", "repaired_values"),
    ),
}


@pytest.mark.parametrize("what", RARE_EVENTS)
@pytest.mark.extended
def test_rare_events_pass_their_checks(what: str) -> None:
    options, counters = RARE_EVENTS[what]
    options = replace(
        options, groups=False, transactions=False, classic=False, queues=False, sets=False, available=False
    )
    run_until_met(counters, FIRST_RARE_SEED, least=3, most=18, options=options)


BARE = Options(groups=False, transactions=False, classic=False, queues=False, years=False, short=True, minimum=False)
QUEUES_ONLY = replace(BARE, queues=True, years=None, available=False, background=False)
SPREAD = {
    "operator": Options(sets=True, short=True),
    "wipes": replace(BARE, sets=True, faults=("wipe", "kill")),
    "rough": replace(BARE, sets=True, rough=True),
    "cleanup": replace(QUEUES_ONLY, shrink=False, queue_features=("limits", "settled", "shares")),
    "shrunk": replace(QUEUES_ONLY, shrink=True, nodes=3),
}
CURRENT = {"default": Options(), "short": Options(short=True)}


@pytest.mark.parametrize("seed", FAILED_ONCE)
def test_formerly_failing_seed_passes(seed: str) -> None:
    number, _, how = seed.partition("+")
    if how in FOCUSES:
        assert run_seed(int(number), Options(focus=how)).violations == []
    else:
        run(int(number), 1, recorded_options(int(number), how))


def recorded_options(seed: int, how: str) -> Options:
    """Return the options for a suffix in seeds.txt. Older suffixes exclude the workloads that were added later."""
    if how in CURRENT:
        return CURRENT[how]
    both = how == "groups"
    options = Options(short=True, sets=how == "sets", operator=False, available=False, queues=how == "queues")
    if how != "drawn":
        options = SPREAD.get(how, replace(options, groups=both, transactions=both, classic=False))
    features = draw_features(World(seed), options.queue_features) - {JOBS, ONCE, POLLS, TIMERS}
    return replace(options, backups=False, queue_features=tuple(sorted(features)))


# Events that a few seeds with consumer groups and transactions must cover.
OF_GROUPS = (
    "rebalances",
    "units_moved",
    "member_kills",
    "member_leaves",
    "member_stalls",
    "members_fenced",
    "checkpoints",
    "exactly_once_commits",
    "exactly_once_transactions",
    "given_up",
    "acts_in_one",
    "acts_in_two_phases",
    "sent_whole",
    "sent_whole_aborted",
    "ferries_in_one",
    "ferries_in_two_phases",
    "transactions_committed",
    "transactions_aborted",
    "transactions_timed_out",
    "transactor_kills",
    "zombies_refused",
    "prepared_committed",
    "prepared_rolled_back",
)


OF_CLASSIC_GROUPS = (
    "classic_generations",
    "classic_commits",
    "classic_commits_fenced",
    "classic_leave",
    "classic_still",
    "classic_vanish",
)


def test_membership_changes_pass() -> None:
    options = Options(groups=False, transactions=False, classic=False, queues=False, sets=True, short=True)
    met = ("nodes_joined", "nodes_removed", "groups_given_up", "groups_taken_on")
    run_until_met(met, first=1, least=20, most=40, options=replace(options, available=False, minimum=False))


def test_classic_groups_pass() -> None:
    options = Options(groups=False, transactions=False, classic=True, queues=False, short=True)
    run_until_met(OF_CLASSIC_GROUPS, first=501, least=4, most=20, options=options)


def test_the_handlers_of_consumer_groups_run() -> None:
    options = Options(groups=True, transactions=False, classic=False, queues=False, nodes=1, faults=("kill",))
    assert run(7, 1, replace(options, short=True, minimum=False))["group_attempts"]


def test_transactional_clients_are_killed() -> None:
    options = replace(BARE, transactions=True, nodes=1, faults=("kill",))
    assert any(run(seed, 1, options)["transactor_kills"] for seed in range(1, 21))


def test_groups_and_transactions_pass() -> None:
    run_until_met(OF_GROUPS, first=401, least=6, most=30, options=Options(groups=True, transactions=True, queues=False))


OF_QUEUES = (
    "deadly_messages",
    "queue_dead_letters",
    "queue_messages_handled",
    "queue_worker_kills",
    "queue_worker_leaves",
    "queue_worker_stalls",
    "queue_workers_lost",
    "queues_left",
    "queues_taken_over",
    "timers_cancelled",
    "timers_released",
)


@pytest.mark.smoke("simulator")
def test_queues_pass() -> None:
    options = Options(groups=False, transactions=False, classic=False, queues=True, short=True)
    run_until_met(OF_QUEUES, first=601, least=10, most=40, options=options)


OF_QUEUE_FEATURES = (
    "key_index_merges",
    "queue_lookups",
    "queue_messages_expired",
    "queue_messages_lost_to_retention",
    "queue_purges",
    "queue_resets",
    "queue_topics_deleted",
    "queue_transactions",
    "reclaim_commands",
)


def test_queue_features_pass_with_shrunken_limits() -> None:
    run_until_met(OF_QUEUE_FEATURES, first=300, least=20, most=60, options=SPREAD["shrunk"])
