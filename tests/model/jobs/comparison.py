"""The listings, counts and outcomes that the manual specifies for a state of the model.

A comparison also learns the details that the manual leaves open, such as IDs and whether an overdue job has expired.
This module imports nothing from Corgi.
"""

from math import inf

from model.jobs.records import ALL, CALLBACK_KINDS, COROUTINE_KINDS, MAIN, POLLER, Seen, rate_text
from model.states import Mismatch, Stall, expect

UNLISTED = "unlisted"

_WITHOUT_TOKEN = ("filtered", "skipped", "no_result", "expired")  # no record with a token confirms these endings


def compare(seen, state):
    """Raise Mismatch unless an observation agrees with a state."""
    for name, group in seen.groups.items():
        _compare_listing(state, name, group.jobs)
        _compare_counts(state, name, group.stats)
        _check_progress(state, name)
        _check_cancellations(state, name, seen.notified)
        if seen.is_thorough:
            _compare_group_details(state, name, group)
    _compare_timers(state, seen.timers)
    _compare_outcomes(state, seen.outcomes)
    for number, status in seen.statuses.items():
        _compare_status(state, number, status)
    if seen.outputs is not None:
        _compare_batches(state, seen)
        _compare_outputs(state, seen.outputs)
    if seen.is_thorough:
        schedules = sorted((one.name, int(one.value)) for one in seen.schedules)
        expect("schedules", schedules, sorted((name, one.value) for name, one in state.schedules.items()))
        expect("settings", seen.settings, state.settings)


def listed_states(state, job, view):
    """Return the states in which a job may be listed."""
    if job.deleted and view.holder:
        return [UNLISTED]
    return _statuses(state, view)


def _statuses(state, view):
    if view.holder and view.settled and state.has("cleanup"):  # its message may have been deleted
        return ["running", UNLISTED]
    if view.holder:
        return ["running"]
    if view.settled:
        return [UNLISTED]
    if view.postponed:  # the model knows the earliest time at which it is due
        return ["waiting"] if view.not_before > state.now else ["ready", "waiting"]
    if view.attempts or view.not_before > state.now:
        return ["retrying"]
    if view.suspect:
        return ["ready", "retrying"]
    return ["ready"]


def _compare_listing(state, group, items):
    if state.groups[group].awaits_next_filter:
        raise Mismatch("no other filter has followed", group)
    listed = {state.identify(Seen.of(item.message), group).number: item for item in items}
    expect("number of listed jobs", len(items), len(listed), group)
    for job, view in state.waiting(group):
        if view.may_end and job.number not in listed:
            state.settle(job, group, view.may_end)
        elif view.may_end == "filtered" and not state.has_open_transaction:
            view.may_end = ""
            view.examined = True
    for job, view in state.views(group):
        item = listed.get(job.number)
        actual = item.state if item else UNLISTED
        allowed = listed_states(state, job, view)
        if actual not in allowed:
            raise Mismatch(f"a job is {actual} instead of {allowed[0]}", group, job.number)
        view.listed_as_retrying = actual == "retrying"
        if item and not view.settled:
            expect("listed attempts", item.attempts, view.attempts, group, job.number)


def _compare_counts(state, name, stats):
    group = state.groups[name]
    unsettled = len(state.unsettled(name))
    settled_but_running = sum(view.settled for _, view in state.running(name))
    if abs(stats.unsettled - unsettled) > settled_but_running:
        raise Mismatch("the counts differ from the listing", name, stats, unsettled)
    if not state.consumers(name) and not settled_but_running:  # nothing is prefetched
        expect("count of running jobs", stats.running, len(state.running(name)), name)
    expect("count of delayed jobs", stats.delayed, len(state.timers), name)
    expect("count of dead letters", stats.dead, len(group.letters), name)
    expect("pause", stats.paused, ALL in group.paused, name)


def _check_progress(state, group):
    workers = state.consumers(group)
    holders = [view.holder for _, view in state.running(group)]
    free = [number for number, worker in workers.items() if holders.count(number) < worker.slots]
    has_free_worker = any(workers[number].key is None for number in free)
    for job, _ in state.waiting(group) if free else ():
        reader = state.reader_of(job, group)
        has_taker = reader in free if reader else has_free_worker
        if has_taker and state.is_owed(job, group):
            raise Stall("a job does not start", group, job.number)
    is_limited = state.groups[group].is_in_all_partitions and not state.has_open_transaction
    if is_limited and not workers and state.excess(group):
        raise Stall("a queue stays above its length limit", group)


def _check_cancellations(state, group, notified):
    for job, view in state.running(group):
        if view.cancelled and state.holder_kind(view) in COROUTINE_KINDS:
            raise Mismatch("the handler of a cancelled job continues", group, job.number)
        if view.revoked:
            raise Mismatch("a handler continues after a reset", group, job.number)
        if view.times_out_at < state.now:
            raise Mismatch("a handler outlasts its timeout", group, job.number)
        if view.times_out_at < inf:
            raise Stall("a handler is about to time out", group, job.number)
        if view.holder != POLLER:
            expect("message.cancelled", (group, job.id) in notified, view.cancelled, group, job.number)


def _compare_group_details(state, name, seen):
    group = state.groups[name]
    controls = seen.controls
    expect("paused keys", {key.decode() for key in controls.paused_keys}, group.paused - {ALL}, name)
    expect("key_concurrency", controls.key_concurrency, group.key_concurrency, name)
    expect("concurrency", controls.concurrency, group.concurrency, name)
    expect("key_rate", controls.key_rate, rate_text(group.key_rate), name)
    expect("rate", controls.rate, rate_text(group.rate), name)
    limits = "key_concurrency", "key_rate"
    own_limits = {(own.key.decode(), one): getattr(own, one) for own in controls.key_limits for one in limits}
    expected = {at: rate_text(value) if at[1] == "key_rate" else value for at, value in group.own_limits.items()}
    expect("limits of keys", {at: value for at, value in own_limits.items() if value}, expected, name)
    expect("filter", seen.filter, {"task": [group.filter]} if group.filter else None, name)
    expect("dead letters", sorted(seen.letters), sorted(state.job(number).value for number in group.letters), name)
    for key, values in seen.queues.items():
        expect("peek", values, [job.value for job, _ in state.unsettled(name) if job.key == key], name)


def _compare_timers(state, items):
    expect("delayed jobs", sorted(int(item.message.value) for item in items), sorted(job.value for job in state.timers))
    for item in items:
        state.timer(int(item.message.value)).timer_id = item.id


def _compare_outcomes(state, outcomes):
    for number, caller in state.callers.items():
        if caller.has_no_handle:
            continue
        actual = outcomes.get(number, "nothing")
        allowed = caller.endings or ["nothing"]
        if actual != allowed[0] and not (actual == "result_expired" and _may_be_unconfirmed(state, number, allowed[0])):
            raise Mismatch(f"a caller is told {actual} instead of {allowed[0]}", number)


def _may_be_unconfirmed(state, number, ending):
    """Return whether an ending may be that of another job with the same offset, as far as the caller can prove."""
    job = state.job(number)
    may_be_deleted = job and (job.deleted or state.has("cleanup"))
    return state.reuses_offsets and state.callers[number].has_only_id and may_be_deleted and ending in _WITHOUT_TOKEN


def _compare_status(state, number, status):
    caller = state.callers[number]
    job = state.job(number)
    open_views = state.open_views(number)
    if job is None:
        allowed = caller.endings[-1:] or ["delayed"]
    elif open_views:
        allowed = [listed for view in open_views for listed in _statuses(state, view)]
    elif "succeeded" in caller.endings:
        allowed = ["succeeded"]
    elif caller.endings[-1] == "skipped" or job.deleted:  # a reopened job then keeps its previous ending
        allowed = caller.endings[::-1]
    else:
        allowed = caller.endings[-1:]
    if job and job.timer_id:  # the manual's exceptions for a delayed job that is run again
        allowed += [ending for ending in caller.endings if ending in ("succeeded", "cancelled")]
    if job and job.timer_id and caller.endings and (job.deleted or state.has("cleanup")):
        allowed = [*allowed, "result_expired"]
    if "succeeded" in caller.endings and any(earlier.continued_by == number for earlier in state.log):
        allowed.append("succeeded")  # the manual's exception for an unfinished copy of its dead letter
    if allowed == ["deleted"]:  # the new topic can be recognised only by a stored message at the job's offset
        allowed.append("result_expired")
    if _may_be_unconfirmed(state, number, allowed[0]):
        allowed.append("result_expired")
    if job is None and caller.endings[:1] == ["cancelled"]:  # it may become "deleted", but a timer's history remains
        allowed = [*allowed, "cancelled"]
    if status.state not in allowed:
        raise Mismatch(f"a job's status is {status.state} instead of {allowed[0]}", number, caller.endings)
    if status.state == "running" and not caller.endings:
        expect("progress", status.progress, caller.progress, number)


def _compare_batches(state, seen):
    """A batch's outcome agrees with its jobs', and a callback that is due counts as a job."""
    for number, failed in seen.failures.items():
        batch = state.batches[number]
        for position, job in enumerate(batch.jobs):
            if job in batch.succeeded if position in failed else "succeeded" not in state.callers[job].endings:
                raise Mismatch("a batch's outcome differs from its job's", number, job)
    open_batches = [batch for number, batch in state.batches.items() if number not in seen.failures]
    due = [batch for batch in open_batches if not any(map(state.open_views, batch.jobs))]
    if seen.callbacks_due is not None and seen.callbacks_due < len(due) and not state.has_open_transaction:
        raise Mismatch("a due callback is not counted")


def _compare_outputs(state, outputs):
    """Each exactly-once result, atomic message and callback is stored once."""
    has_worker = any(worker.kind in CALLBACK_KINDS and worker.group == MAIN for worker in state.workers.values())
    is_due = has_worker and not state.has_open_transaction
    for number, batch in list(state.batches.items()):
        if batch.has_ended and number in outputs:
            state.outputs.append(number)
            del state.batches[number]
        elif is_due and not any(map(state.open_views, batch.jobs)):
            raise Stall("a finished batch gets no callback", number)
    expect("results and callbacks", sorted(outputs), sorted(state.outputs))
