"""Programs with which the job model has found a fault, in the product or in its own rules."""

import pytest

from model.jobs.administration import (
    Alter,
    Configure,
    CreateGroup,
    DeleteGroup,
    InvalidCall,
    Pause,
    RecreateTopic,
    Reset,
    Resume,
    Retain,
    SetFilter,
    Trim,
)
from model.jobs.consuming import Finish, KillWorker, Poll, SetPrefetch, Settle, StartWorker, StopWorker
from model.jobs.publishing import (
    CancelBatchJobs,
    Decide,
    FollowUp,
    FreeDedupId,
    KillSubmitter,
    Prepare,
    Publish,
    PublishAtomically,
    PublishMany,
    PublishNowait,
    PublishToLimitedTopic,
    Request,
    SubmitBatch,
    SubmitManyBatches,
    SubmitUnique,
)
from model.jobs.records import HOURLY, OTHER
from model.jobs.run import JobRun
from model.jobs.steering import (
    Cancel,
    CancelAll,
    CancelSubmitted,
    Purge,
    PurgeAll,
    Reopen,
    ReplayLetter,
    RetryLetter,
    RunAllNow,
    RunNow,
)
from model.jobs.timing import CancelTimer, DeleteSchedule, FireSchedule, FireTimer, PutSchedule
from model.steps import LONG_S, SHORT_S, During, Fault, Outage, Together, Wait

pytestmark = pytest.mark.long


@pytest.mark.parametrize("limit", [2, None])
def test_deleted_running_job_counts_for_its_key_after_a_restart(limit):
    JobRun.check(
        Publish(job=1, expires=True),
        Configure(limit="key_concurrency", value=2),
        StartWorker(worker=2),
        Purge(),
        Configure(limit="key_concurrency", value=limit),
        PublishMany(first=3, keys="aa"),
        Wait(),
        Fault(kind="kill"),
        features=["cleanup"],
    )


def test_lease_of_cancelled_job_in_object_storage_survives_a_restart():
    JobRun.check(
        Publish(job=1),
        Publish(job=4, expires=True),
        PublishMany(first=5, keys="cacc-b--cbca"),
        CreateGroup(),
        Cancel(job=7),
        Fault(kind="isolate"),
        Cancel(job=15),
        Poll(limit=5),
        Poll(),
        Cancel(job=6),
        PublishMany(first=29),
        Cancel(job=1),
        Wait(),
        During(step=Poll(limit=2), fault=Fault(kind="snapshot")),
        seed=109,
        features=["keyless", "objects"],
        partitions=3,
    )


def test_follow_up_does_not_inherit_a_timeout():
    JobRun.check(
        StartWorker(1, "results"), Request(2), Pause(), FollowUp(3, parent=2), Wait(), Resume(), features=["results"]
    )


def test_retry_after_cleanup_passes_the_filter():
    JobRun.check(Publish(1), Poll(), Settle(1, verdict="reject"), SetFilter("y"), RetryLetter(1), features=["cleanup"])


def test_replay_of_another_group_leaves_the_outcome():
    JobRun.check(
        Publish(1, submit=True),
        Cancel(1),
        Poll(OTHER),
        Settle(1, OTHER, "reject"),
        StartWorker(2, "results"),
        ReplayLetter(1, copy=3, group=OTHER),
        Finish(3),
        features=["results", "two_groups"],
    )


def test_status_is_not_that_of_another_message():
    JobRun.check(Publish(1, submit=True), RecreateTopic(), Publish(2), features=["results"])


def test_cyclic_result_does_not_end_the_worker():
    JobRun.check(StartWorker(1, "typed"), Publish(2, submit=True), Finish(2, "cyclic"), features=["results"])


def test_delayed_job_that_expires_into_a_dead_letter_stays_dead():
    JobRun.check(
        Publish(job=1, submit=True, delay_s=LONG_S),
        FireTimer(job=1),
        Publish(job=2, expires=True),
        Alter(setting="queue_messages_max", value=1),
        Wait(),
        features=["cleanup", "expiry_letters", "results"],
    )


def test_length_limit_applies_to_reopened_jobs():
    JobRun.check(
        Configure(limit="key_concurrency", value=2),
        PublishMany(first=1, keys="aa"),
        Publish(job=3, key="b", expires=True),
        Alter(setting="queue_messages_max", value=1),
        Wait(),
        Reopen(job=1),
    )


def test_length_limit_applies_to_returned_jobs():
    JobRun.check(
        StartWorker(worker=1),
        Publish(job=2),
        Publish(job=3, expires=True),
        Alter(setting="queue_messages_max", value=1),
        Wait(),
        StopWorker(worker=1),
    )


def test_refused_group_deletion_keeps_progress():
    JobRun.check(Publish(1), Poll(), Settle(1), StartWorker(2, "elsewhere"), DeleteGroup())


def test_two_puts_leave_a_schedule():
    JobRun.check(Together(PutSchedule(1, "a"), PutSchedule(2, "b")), partitions=3)


def test_stored_id_gets_no_ending_of_a_deleted_message():
    steps = SubmitBatch(1), RecreateTopic(), SetFilter("y"), Publish(2, expires=True), Wait()
    JobRun.check(*steps, features=["results", "cleanup"])


def test_id_in_a_topic_that_reuses_a_name():
    steps = Publish(1), RecreateTopic(), SetFilter("y"), SubmitBatch(2), Publish(9, expires=True), Wait()
    JobRun.check(*steps, features=["results", "cleanup"])


def test_old_jobs_expire_behind_many_that_are_in_flight():
    JobRun.check(
        StartWorker(worker=1),
        PublishMany(first=2, keys="baaaaabbcacb"),
        Alter(setting="queue_age_ms", value=16000),
        Wait(),
        Finish(job=2, verdict="postpone"),
        seed=31000142,
        features=["small_limits"],
    )


def test_first_filter_spares_suspects():
    JobRun.check(PublishMany(first=15, keys="aaaa"), StartWorker(22), KillWorker(22), SetFilter("x"))


def test_job_with_a_result_stays_succeeded_beside_its_copy():
    JobRun.check(
        StartWorker(1, "results"),
        Publish(2, submit=True),
        Finish(2, "reject"),
        Reopen(2),
        ReplayLetter(2, copy=3),
        Finish(3),
        features=["results"],
    )


def test_key_does_not_wait_for_the_deadline_of_a_settled_lease():
    JobRun.check(
        Configure(limit="key_concurrency", value=2),
        StartWorker(1, "receiver", slots=0),
        PublishMany(first=3, keys="aaa"),
        Poll(),
        SetPrefetch(1, 64),
        Configure(limit="key_concurrency", value=None),
        SetFilter("y"),
        Finish(4),
        Settle(3),
    )


def test_purged_job_stays_purged_when_its_handler_rejects_it():
    steps = SubmitBatch(1), StartWorker(4, "results"), Purge(), Finish(1, "reject")
    JobRun.check(*steps, seed=129480162, features=["cleanup", "results"])


def test_two_calls_free_one_id():
    JobRun.check(Publish(1, named=True), Together(FreeDedupId("published", "a"), FreeDedupId("published", "a")))


def test_debounced_argument_needs_a_key():
    JobRun.check(InvalidCall("debounce"), features=["results", "keyless", "delays"])


def test_id_applies_to_one_key():
    first, again = ([Publish(job, key, named=True) for job, key in enumerate("abc", start)] for start in (1, 4))
    JobRun.check(*first, FreeDedupId("published", "b"), *again)


def test_cancellation_reaches_a_reopened_job_and_its_copy():
    JobRun.check(
        Publish(1, submit=True),
        Poll(),
        Settle(1, verdict="reject"),
        ReplayLetter(1, copy=2),
        DeleteGroup(),
        CancelSubmitted(1),
        features=["results"],
    )


def test_job_ends_with_its_reopened_original():
    rejection = Poll(), Settle(1, verdict="reject")
    steps = Publish(1, submit=True), *rejection, ReplayLetter(1, copy=2), *rejection
    JobRun.check(*steps, Reopen(2), CancelSubmitted(1), features=["results"])


def test_cancellation_reaches_the_middle_copy():
    rejection = Poll(), Settle(1, verdict="reject")
    steps = Publish(1, submit=True), *rejection, ReplayLetter(1, copy=2), *rejection, ReplayLetter(1, copy=3)
    JobRun.check(*steps, DeleteGroup(), CancelSubmitted(1), features=["results"])


def test_polls_find_an_urgent_job_behind_a_burst():
    burst = PublishMany(first=17, keys="bcdefghijk")
    steps = Publish(1), Poll(), burst, Publish(29, key="z", priority=2), Poll(), Poll()
    JobRun.check(*steps, seed=855701694, features=["priorities", "small_limits"])


def test_reader_of_a_queue_in_a_round_is_woken_after_a_backoff():
    in_round = Publish(1), Poll(), Settle(1, verdict="retry")
    reading = StartWorker(2, "reader", key="a"), Finish(1, "postpone", SHORT_S), Wait()
    JobRun.check(*in_round, *reading, seed=359850739, features=["small_limits"])


def test_open_batches_let_a_finished_one_through():
    steps = StartWorker(1, "results"), SubmitManyBatches(2), SubmitBatch(50, plan="ack")
    JobRun.check(*steps, features=["results", "small_limits"])


def test_full_topic_accepts_a_job_once_its_backlog_has_expired():
    limits = Alter("max_bytes", 1), Alter("queue_age_ms", 16_000)
    backlog = StartWorker(1), PublishToLimitedTopic(2), KillWorker(1)
    JobRun.check(*limits, *backlog, Wait(), PublishToLimitedTopic(3))


def test_postponed_jobs_let_new_ones_start():
    JobRun.check(
        StartWorker(1, "receiver", slots=2), PublishMany(2, "------", plan="keep postponing"), features=["keyless"]
    )


def test_full_queue_accepts_its_own_results_in_several_batches():
    full = StartWorker(1, "exactly_once"), Publish(2, expires=True), Alter("max_bytes", 1), Wait()
    splitting = Finish(2, children=((3, "b"), (4, "b"), (5, "b"), (6, "b")))
    JobRun.check(*full, splitting, features=["small_batches"], partitions=3)


def test_killed_submitter_does_not_stop_other_keys():
    steps = StartWorker(1), KillSubmitter(2, "abc", after_ms=5), Publish(5, "a"), Publish(6, "d")
    JobRun.check(*steps, features=["results"], partitions=2)


def test_jobs_are_listed_after_a_worker_has_died_with_the_leader():
    JobRun.check(
        Fault("snapshot"),
        Publish(1, key="c"),
        Publish(2, key="c"),
        Fault("disconnect"),
        During(Poll(limit=5, lease_s=16.0), Fault("disconnect", node=3)),
        During(StartWorker(3, slots=2), Fault("power", node=3), after_ms=8),
        KillWorker(3),
        seed=654975421,
        features=["quick_handlers", "small_limits", "three_nodes"],
        partitions=3,
    )


def test_retry_waits_for_the_round_of_its_key_while_other_keys_take_turns():
    JobRun.check(
        PublishMany(7, "ab", plan="retry"),
        Publish(18, plan="keep postponing"),
        PublishMany(19, "bbbb", plan="keep postponing"),
        Configure("key_concurrency", 3),
        PublishMany(25, "ba--", plan="retry twice"),
        StartWorker(32, "batches"),
        seed=403229181,
        features=["keyless"],
    )


def test_stopped_worker_notifies_its_threads():
    JobRun.check(StartWorker(1, "threads"), Publish(2), StopWorker(1))


def test_job_of_an_abandoned_thread_may_start_before_its_worker_has_left():
    JobRun.check(
        PublishNowait(first=1, keys="ac-", plan="keep postponing"),
        StartWorker(4, "results", slots=2),
        StartWorker(5, "threads"),
        Finish(1, "postpone", SHORT_S),
        Fault("hand over"),
        PublishMany(13, "b" * 12, plan="reject"),
        StopWorker(5),
        seed=910761781,
        features=["keyless", "results"],
    )


def test_request_that_a_queue_limit_drops_is_reported_as_expired():
    JobRun.check(
        Publish(2),
        StartWorker(4),
        Alter("queue_messages_max", 1),
        Request(33),
        PublishMany(36),
        seed=27,
        features=["priorities", "quick_handlers", "results", "small_batches"],
    )


@pytest.mark.parametrize("letters", [[], ["expiry_letters"]])
def test_request_that_a_due_timer_pushes_out_does_not_time_out(letters):
    steps = Alter("queue_messages_max", 1), StartWorker(7), Publish(27, delay_s=14.0), Request(32), Request(35), Wait()
    JobRun.check(*steps, seed=56351824, features=["results", *letters])


@pytest.mark.parametrize("declared_by", [["results"], ["cleanup", "two_groups"]])
def test_retention_keeps_letters_for_a_declared_group_before_its_start(declared_by):
    steps = Publish(1), Retain(2), ReplayLetter(job=1, copy=3), StartWorker(4)
    JobRun.check(*steps, features=["expiry_letters", "letters_before_start", *declared_by])


def test_request_that_a_trim_drops_is_reported_as_expired():
    JobRun.check(StartWorker(23), Request(26), StopWorker(23), Trim(), seed=208559804, features=["results"])


def test_retry_that_expires_is_not_starved():
    JobRun.check(
        StartWorker(3, slots=2),
        Publish(6, expires=True),
        Publish(7, key=None),
        Wait(),
        Publish(12, plan="keep postponing"),
        Finish(6, verdict="retry"),
        seed=208560016,
        features=["expiry", "few_slots", "keyless", "priorities", "quick_handlers", "results"],
    )


REPLACEMENT = Publish(2, delay_s=14.0, named=True, replace=True)


@pytest.mark.parametrize(
    "race",
    [
        Together(CancelTimer(1), CancelTimer(1, as_job=True)),
        Together(CancelTimer(1), FireTimer(1)),
        Together(REPLACEMENT, CancelTimer(1)),
        Together(REPLACEMENT, CancelTimer(1), after_ms=15),
        Together(REPLACEMENT, FireTimer(1)),
    ],
    ids=repr,
)
def test_calls_on_a_named_timer_take_effect_in_one_order(race):
    JobRun.check(Publish(1, delay_s=14.0, named=True), race)


def test_two_readers_of_one_queue_do_not_race():
    """The newer one would fence the older one, which the model leaves out."""
    race = Together(StartWorker(1, kind="reader", key="c"), StartWorker(2, kind="reader", key="c"))
    with pytest.raises(AssertionError, match="a step does not apply"):
        JobRun.check(race)


# A caller's query starts the expiry of job 5, which the last steps race.
BEFORE_EXPIRY = (
    Publish(2, key="c", kind="y", submit=True),
    Together(PublishNowait(3, plan="retry"), Poll(limit=5, lease_s=16.0), after_ms=2),
    Purge(key="b"),
    Fault("full disk", node=3),
    Fault("kill"),
    Poll(limit=5),
    Poll(),
    Publish(5, key="b", kind="y", priority=1, submit=True, expires=True, delay_s=14.0),
)
EXPIRY_FEATURES = ["expiry_letters", "priorities", "results"]


@pytest.mark.parametrize("filtering", [[], [SetFilter("x")]], ids=["trim", "filter"])
def test_job_is_not_dead_if_it_ends_before_its_dead_letter_is_stored(filtering):
    JobRun.check(
        *BEFORE_EXPIRY,
        Purge(key="b"),
        Fault("snapshot"),
        FireTimer(5),
        CancelAll(),
        Fault("kill", node=2),
        PurgeAll(delayed=True),
        PurgeAll(),
        Reset(),
        Fault("power", node=2),
        *filtering,
        Trim(),
        seed=428498709,
        features=EXPIRY_FEATURES,
    )


def test_overdue_job_may_become_a_dead_letter_just_before_a_trim():
    steps = Fault("snapshot"), Fault("kill", node=2), Reset(), Fault("power", node=2), Trim()
    JobRun.check(*BEFORE_EXPIRY, *steps, seed=428498709, features=EXPIRY_FEATURES)


def test_follow_up_of_a_job_that_a_thread_has_abandoned():
    JobRun.check(
        StartWorker(2, kind="threads", slots=2),
        Configure(limit="key_concurrency", value=3),
        Publish(16, key="b", named=True),
        Publish(17, key=None, kind="y", expires=True, named=True),
        Finish(17, verdict="raise"),
        StartWorker(19, slots=2),
        StopWorker(2),
        FollowUp(21, parent=17),
        seed=816010972,
        features=["cleanup", "expiry", "expiry_letters", "keyless", "names", "small_limits", "three_nodes"],
        partitions=2,
    )


def test_caller_does_not_expire_a_job_whose_lease_is_being_restored():
    JobRun.check(
        PublishMany(first=3, keys="c-bbbb", plan="ack"),
        Fault(kind="power", node=2),
        Poll(limit=5, lease_s=16.0),
        SetFilter(kind="x"),
        Settle(job=5),
        Poll(group="audit"),
        Poll(limit=2),
        Publish(job=12, key="c", plan="retry twice", submit=True),
        Together(
            first=Publish(job=14, submit=True, expires=True),
            second=Publish(job=15, kind="y", plan="retry twice", submit=True, named=True),
            after_ms=8,
        ),
        Publish(job=17, key="c", kind="y", plan="ack", delay_s=14.0, named=True),
        FreeDedupId(name="submitted", key="a"),
        Publish(job=19, key="b", kind="y", expires=True, delay_s=36000.0),
        Settle(job=4, verdict="retry", wait_s=16.0),
        Publish(job=21, plan="reject", submit=True, expires=True),
        InvalidCall(call="create"),
        Publish(job=23, kind="y", delay_s=14.0, named=True),
        Cancel(job=3),
        Poll(),
        Publish(job=24, key=None, plan="ack"),
        RunAllNow(),
        Together(
            first=StartWorker(worker=26, kind="receiver", group="audit", slots=2),
            second=Publish(job=27, key="c", submit=True, delay_s=14.0),
            after_ms=5,
        ),
        Publish(job=28, key="b", plan="retry twice", submit=True, delay_s=36000.0),
        Fault(kind="snapshot"),
        Publish(job=30, key="b", submit=True),
        Publish(job=31, key=None, plan="ack", submit=True),
        Poll(),
        Fault(kind="snapshot", node=2),
        seed=741833796,
        features=[
            "chunks",
            "delays",
            "expiry",
            "expiry_letters",
            "few_slots",
            "keyless",
            "names",
            "objects",
            "quick_handlers",
            "results",
            "three_nodes",
            "two_groups",
        ],
        partitions=3,
    )


def test_low_priority_waits_for_its_share_of_a_busy_key():
    JobRun.check(
        PublishMany(first=1, keys="ab", plan="keep postponing"),
        Publish(job=3, priority=1, plan="keep postponing"),
        StartWorker(worker=6),
        seed=741833784,
        features=["priorities"],
    )


def test_age_limit_applies_to_a_new_consumer_group():
    JobRun.check(Alter("queue_age_ms", 16_000), Publish(1), Wait(), StartWorker(2))


@pytest.mark.parametrize("kind", ["run", "threads"])
def test_returned_jobs_do_not_use_the_rates_of_their_keys(kind):
    JobRun.check(
        Configure("key_rate", HOURLY),
        PublishMany(first=1, keys="abcdefghijkl"),
        StartWorker(worker=13, kind=kind, slots=2),
        StopWorker(worker=13),
        StartWorker(worker=14),
    )


def test_age_of_a_delayed_job_counts_from_its_due_time():
    JobRun.check(Publish(1, delay_s=14.0), Wait(), Alter("queue_age_ms", 16_000), Wait(), StartWorker(2))


def test_new_leader_withholds_an_old_job_before_its_first_check():
    JobRun.check(
        PublishMany(first=4, keys="bbbbbbbbbbbb"),
        Poll(group=OTHER),
        Publish(job=30, delay_s=14.0),
        Alter("queue_age_ms", 16_000),
        Settle(job=4, group=OTHER),
        Together(Poll(limit=5, lease_s=16.0), Poll(limit=2)),
        StartWorker(worker=36, group=OTHER),
        During(Finish(job=5, verdict="raise", group=OTHER), Fault("hand over"), after_ms=3),
        seed=810268602,
        features=["three_nodes", "two_groups"],
    )


def test_retry_of_an_inherited_job_uses_its_keys_rate_once():
    JobRun.check(
        Publish(job=15),
        StartWorker(worker=16),
        FollowUp(job=24, parent=15),
        Finish(job=15),
        Fault("snapshot"),
        Configure("key_rate", HOURLY),
        Finish(job=24, verdict="retry"),
        seed=932984499,
    )


def test_racing_filter_replaces_one_that_has_examined_nothing():
    filters = Together(SetFilter("y", group=OTHER), SetFilter("x", group=OTHER))
    steps = Configure("key_rate", HOURLY), Publish(job=9), PublishMany(first=21), filters
    JobRun.check(*steps, seed=753479288, features=["two_groups"])


def test_worker_that_dies_during_a_change_of_leader_delays_its_groups_deletion():
    steps = StartWorker(worker=45, kind="typed"), Fault("kill"), KillWorker(worker=45), DeleteGroup()
    JobRun.check(*steps, seed=753479396, features=["expiry_letters", "results", "three_nodes"])


def test_message_that_was_prepared_before_the_age_limit_is_delivered():
    JobRun.check(
        Publish(job=6, expires=True, delay_s=14.0),
        Prepare(job=7),
        Fault(kind="kill"),
        During(PublishMany(first=16, keys="caba", plan="ack"), Fault(kind="full disk", node=2)),
        Alter(setting="queue_age_ms", value=16_000),
        StartWorker(worker=23),
        Decide(job=7),
        seed=49671072,
    )


def test_deleted_job_without_a_key_counts_for_the_groups_limit_after_a_restart():
    JobRun.check(
        StartWorker(worker=16, kind="reserver"),
        Publish(job=18, key=None),
        Publish(job=19),
        PublishMany(first=20, keys="cc"),
        Publish(job=23, key="b"),
        Cancel(job=18),
        Configure(limit="concurrency", value=3),
        Finish(job=20),
        Fault(kind="power"),
        Finish(job=18),
        seed=16541949,
        features=["cleanup", "keyless"],
    )


def test_leader_that_takes_its_group_back_does_not_know_the_used_rates():
    JobRun.check(
        Configure("key_rate", HOURLY),
        Publish(job=18, delay_s=14.0),
        Publish(job=22, key="c"),
        StartWorker(worker=23, kind="typed"),
        Fault(kind="snapshot"),
        SubmitBatch(first=26),
        PublishMany(first=31, keys="abcdefghijkl", plan="retry"),
        Publish(job=45, key=None, plan="keep postponing"),
        seed=17482713,
        features=["cleanup", "keyless", "results", "three_nodes", "two_groups"],
    )


def test_stop_frees_the_key_of_a_cancelled_thread():
    JobRun.check(
        StartWorker(worker=1, kind="threads"),
        Publish(job=2, key="b"),
        StartWorker(worker=3),
        Publish(job=4, key="b"),
        Cancel(job=2),
        StopWorker(worker=1),
    )


def test_retried_copy_passes_a_later_filter():
    JobRun.check(
        StartWorker(worker=3),
        Publish(job=9, key="b"),
        Publish(job=10, kind="y"),
        Finish(job=10, verdict="reject"),
        RetryLetter(job=10),
        StopWorker(worker=3),
        SetFilter(kind="x"),
        seed=3,
        features=["cleanup"],
    )


def test_new_leader_of_an_idle_partition_waits_for_a_dead_worker():
    JobRun.check(
        Fault(kind="isolate"),
        Publish(job=17, key="b", submit=True),
        StartWorker(worker=24, group="audit"),
        StartWorker(worker=25, kind="results"),
        KillWorker(worker=25),
        DeleteGroup(),
        seed=766584376,
        features=["results", "three_nodes", "two_groups"],
        partitions=3,
    )


def test_first_of_two_equal_jobs_expires_before_it_is_listed():
    JobRun.check(
        Alter("queue_messages_max", 1),
        PutSchedule(value=4),
        Together(FireSchedule(job=10), FireSchedule(job=11)),
        seed=766584396,
        features=["results"],
    )


def test_filter_during_a_restart_spares_a_running_job():
    JobRun.check(
        SubmitBatch(first=1),
        CancelBatchJobs(batch=-1),
        StartWorker(worker=8, kind="reader", key="b"),
        Reopen(job=1),
        StartWorker(worker=10),
        During(SetFilter(kind="x"), Fault(kind="kill", node=2)),
        seed=712203849,
        features=["results"],
        partitions=3,
    )


def test_death_is_not_counted_by_a_leader_that_succeeds_itself():
    JobRun.check(
        StartWorker(worker=1),
        StartWorker(worker=2),
        Fault(kind="isolate"),
        Pause(key="a"),
        Alter("queue_messages_max", 1),
        Configure("rate", 5),
        Publish(job=15),
        Publish(job=17, key="b"),
        Fault(kind="isolate"),
        Alter("queue_messages_max", 1),
        Publish(job=26, key="b"),
        Alter("queue_messages_max", None),
        KillWorker(worker=1),
        seed=545614481,
        features=["cleanup", "three_nodes"],
        partitions=2,
    )


def test_expiry_of_a_reopened_job_leaves_its_running_successor_alone():
    JobRun.check(
        StartWorker(worker=2),
        Publish(job=3, plan="ack"),
        Request(job=4, key="c"),
        StartWorker(worker=5, kind="reader", group="audit", key="c"),
        StartWorker(worker=7),
        Request(job=8, key="c"),
        FollowUp(job=9, parent=4),
        FollowUp(job=10, parent=4),
        PutSchedule(value=11, soon=True),
        Publish(job=14, plan="postpone"),
        Request(job=15, key="b"),
        Wait(),
        Request(job=20),
        Reopen(job=8),
        Request(job=21),
        Finish(job=9),
        seed=289484196,
        features=["expiry_letters", "results", "two_groups"],
    )


def test_reset_applies_the_filter_to_a_running_job():
    JobRun.check(Publish(1), StartWorker(2), SetFilter("y"), Reset())


def test_filtered_copy_does_not_leave_its_job_dead_in_a_recreated_topic():
    JobRun.check(
        PublishMany(first=7),
        RecreateTopic(),
        SetFilter(kind="y"),
        StartWorker(worker=10),
        Publish(job=12),
        SubmitBatch(first=13),
        Finish(job=13, verdict="reject"),
        SetFilter(kind="x"),
        ReplayLetter(job=13, copy=19),
        Publish(job=20),
        Outage("caller offline"),
        seed=5021,
        features=["cleanup", "priorities", "results"],
    )


def test_lease_of_a_purged_job_ends_late_after_restarts():
    restart = Fault("snapshot")
    JobRun.check(Publish(1), Poll(lease_s=SHORT_S), Purge(), restart, restart, Wait(), Fault("disconnect"), seed=7023)


def test_waiting_caller_does_not_keep_the_backoff_of_an_earlier_failover():
    JobRun.check(
        Publish(21, submit=True),
        Fault("isolate"),
        Publish(33, submit=True),
        RecreateTopic(),
        seed=307511752,
        features=[
            "colocated", "expiry_letters", "few_slots", "names", "objects", "quick_handlers", "results",
            "small_batches", "small_limits", "three_nodes", "two_groups",
        ],
    )  # fmt: skip


@pytest.mark.parametrize("seed", range(1, 21))  # the race occurs only with some
def test_dropped_redelivery_does_not_use_the_rate(seed):
    JobRun.check(
        Publish(2, key="b"),
        Publish(3, plan="ack"),
        PutSchedule(5),
        PublishAtomically(7, keys="aa"),
        SubmitBatch(9),
        Publish(18, key="c", plan="keep postponing"),
        StartWorker(19, slots=2),
        Finish(7),
        Configure("key_rate", HOURLY),
        DeleteSchedule(),
        Finish(8, "postpone"),
        seed=seed,
        features=["results", "two_groups"],
        partitions=1,
    )


def test_job_that_is_too_old_stays_withheld_when_its_batch_joins_a_chunk():
    JobRun.check(
        SubmitUnique(job=1, delay_s=14.0),
        Publish(job=3, key="b", submit=True, delay_s=36000.0),
        Publish(job=5),
        StartWorker(worker=6, kind="typed"),
        FireTimer(job=3),
        Finish(job=3, verdict="cyclic"),
        Together(first=Configure(limit="key_concurrency", value=2), second=RetryLetter(job=3)),
        Alter(setting="queue_age_ms", value=16000),
        Outage(kind="lost majority"),
        SubmitUnique(job=25, key="c"),
        Publish(job=66),
        Configure(limit="key_rate", value=HOURLY),
        SubmitUnique(job=69, key="c"),
        Finish(job=1, verdict="retry"),
        seed=910093,
        features=["chunks", "results"],
    )


def test_revoked_job_is_examined_before_it_starts_again():
    steps = StartWorker(worker=20), SubmitBatch(first=29, keys="---"), SetFilter(kind="x"), Reset()
    JobRun.check(*steps, seed=78, features=["keyless", "results"])


@pytest.mark.parametrize("node", [1, 2, 3])
def test_new_leader_examines_revoked_jobs(node, monkeypatch):
    monkeypatch.setattr(Reset, "can_meet", lambda *_: True)  # no job ends during this reset
    steps = StartWorker(worker=20), SubmitBatch(first=29, keys="---"), SetFilter(kind="x")
    JobRun.check(
        *steps, During(Reset(), Fault("kill", node), 20), seed=78, features=["keyless", "results", "three_nodes"]
    )


def test_repeated_run_now_does_not_succeed_for_a_purged_job():
    steps = PublishMany(first=2, keys="abcdefghijkl"), PurgeAll(), During(RunNow(job=5), Fault("isolate"))
    JobRun.check(*steps, seed=1169076222, features=["cleanup"])
