"""Mutation tests: the simulator detects each deliberate protocol bug, by name, within a given number of seeds."""

import pytest
from tools.mutant_seeds import caught_by, recorded

from corgi.lab.sim.mutants import MUTANTS
from corgi.lab.sim.mutants.failover import FAILOVER_MUTANTS
from corgi.lab.sim.mutants.jobs import JOB_MUTANTS
from corgi.lab.sim.run import run_seed
from effort import CAMPAIGN

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


# Mutants that take more than a few seconds to detect, or are rarely detected, run only in campaigns.
SLOW = {
    "two-changes-open",
    "failed-state-kept",
    "failover-without-proof",
    "slow-disk-unnoticed",
    "skip-noops",
    "no-command-deduplication",
    "half-a-promise",
    "adopt-wrong-value",
    "lower-vote-instead",
    "no-owner-fence",
    "hand-out-too-early",
    "commit-what-is-incomplete",
    "timer-early",
    "trace-index-loses-records",
    "checkpoint-before-processing",
    "commit-in-any-ballot",
    "commit-on-one-participant",
    "cleanup-drops-stuck",
    "cleanup-for-one-group",
    "confirm-one-group",
    "damaged-vote-is-absent",
    "deaths-do-not-count",
    "delayed-batch-twice",
    "forget-by-own-clock",
    "free-before-durable",
    "generation-told-twice",
    "no-generation-fence",
    "stamp-by-own-clock",
    "forward-in-two-ballots",
    "no-producer-fence",
    "noop-below-prefix",
    "other-groups-state",
    "read-past-stable",
    "index-holes-are-empty",
    "reset-ignored",
    "handover-leaves-primary-open",
    "handover-without-freeze",
    "standby-drops-pauses",
    "standby-drops-schedules",
    "standby-drops-waits",
    "standby-keeps-fired-timers",
    "standby-settles-early",
    "standby-trusts-gaps",
    "results-without-acknowledgement",
    "results-without-checkpoint",
    "retention-breaks-dispatcher",
    "retention-silent",
    "retention-skips-dead-letters",
    "trace-expired-as-done",
    *JOB_MUTANTS,
    *FAILOVER_MUTANTS.keys() - {"deposed-leader-forwards"},
    "hold-on-after-the-session",
    "settle-in-place",
    "spool-backwards",
    "spooled-overtaken",
    "settled-before-applied",
    "take-over-too-early",
    "change-before-epoch",
    "compact-the-newest",
    "cut-group-by-group",
    "no-sequence-deduplication",
    "schedule-unguarded",
    "stale-end",
    "timer-over",
    "timers-unordered",
    "recovery-hides-loss",
    "store-missing-is-lost",
    "store-move-in-one-pass",
    "store-no-hold",
    "store-upload-not-read-back",
    "store-stale-trusted",
    "store-clone-ignored",
    "store-empty-trusted",
    "balance-by-count",
    "standby-keeps-early-progress",
    "lapse-drops-settlements",
}


@pytest.mark.parametrize("name", [name for name in MUTANTS if CAMPAIGN or name not in SLOW])
@pytest.mark.extended
def test_a_mutant_is_caught(name: str) -> None:
    mutant = MUTANTS[name]
    result = caught_by(mutant, recorded().get(name, 1))
    assert result is not None, f"{mutant.rule}: nobody noticed in {mutant.seeds} seeds"
    assert result.violations[0].name in mutant.names, result.violations


@pytest.mark.parametrize("seed", range(1, 40 if CAMPAIGN else 2))
def test_jobs_pass_their_checks_without_a_mutant(seed: int) -> None:
    assert run_seed(seed, JOB_MUTANTS["job-rate-ignored"].options).violations == []


def test_every_mutant_patches_something_that_exists() -> None:
    patches = [(name, change()) for name, mutant in MUTANTS.items() for change in mutant.changes]
    assert [name for name, (owner, attribute, _) in patches if not hasattr(owner, attribute)] == []


def test_mutant_is_undone_afterwards() -> None:
    mutant = MUTANTS["quorum-minus-one"]
    owners = [(owner, name, getattr(owner, name)) for owner, name, _ in (change() for change in mutant.changes)]
    with mutant.in_force():
        assert all(getattr(owner, name) is not method for owner, name, method in owners)
    assert all(getattr(owner, name) is method for owner, name, method in owners)
