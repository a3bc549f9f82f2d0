"""The steps whose outcome does not depend on the machine's speed. A new kind of step runs only once it is listed."""

from model.jobs import administration, consuming, publishing, steering, timing
from model.steps import LONG_S, MOVES, During, Fault, Together

# The others wait for a deadline, or assume that something has happened after a sleep.
KINDS = (
    Fault, During, Together,
    publishing.Publish, publishing.FreeDedupId, publishing.FollowUp, publishing.PublishMany, publishing.PublishNowait,
    publishing.PublishAtomically, publishing.SubmitBatch, publishing.Prepare, publishing.Decide,
    consuming.StartWorker, consuming.StopWorker, consuming.Finish, consuming.Progress, consuming.Poll, consuming.Settle,
    consuming.Extend,
    administration.Pause, administration.Resume, administration.Configure, administration.SetFilter,
    administration.CreateGroup, administration.Reset, administration.Trim, administration.InvalidCall,
    *timing.STEPS, *steering.STEPS,
)  # fmt: skip
DURATIONS = ("delay_s", "wait_s", "lease_s")


def is_timeless(step):
    match step:
        case publishing.Publish(expires=True) | timing.PutSchedule(soon=True):
            return False
        case consuming.StartWorker(kind="reader"):  # nothing shows when it has taken over its queue
            return False
        case During(step=consuming.Poll()):  # a response that is lost leaves a lease behind
            return False
        case During():
            return step.fault.kind not in MOVES
    return type(step) in KINDS and all(getattr(step, name, 0) in (0, LONG_S) for name in DURATIONS)


def is_predictable(step, state):
    """Return False if the outcome depends on a delivery or a request that may still be on its way."""
    match step:
        case Fault():  # a worker gives up its jobs if it has not reconnected within 3 s
            served = filter(state.consumers, state.groups)
            return not any(state.unsettled(group) or state.running(group) for group in served)
        case During() | Together() | administration.SetFilter() | administration.Configure(limit="concurrency"):
            return not state.workers
        case consuming.StartWorker():  # under this limit, the model does not wait for jobs to start
            return not any(group.concurrency for group in state.groups.values())
        case administration.Reset():  # a worker that has done nothing may not have created its consumer group yet
            group = state.groups[step.group]
            return bool(group.paused or group.letters or any(view.attempts for _, view in state.views(step.group)))
        case steering.GroupStep(needs_group=True) | timing.CancelTimer(as_job=True) | timing.FireTimer(as_job=True):
            return all(_has_attached(state, name) for name in state.groups if state.groups[name].exists)
    return True


def _has_attached(state, name):
    """Return whether a consumer group has done something, which shows that it exists."""
    group = state.groups[name]
    return bool(group.paused or group.letters or any(view.attempts or view.holder for _, view in state.views(name)))


def survives_move(kind, state):
    """Return whether the manual promises that a restored cluster or a promoted standby shows the same."""
    if state.workers or any(map(state.running, state.groups)):  # clients restart, and running jobs run again
        return False
    if state.prepared or state.batch_jobs:  # their handles belong to the old client
        return False
    if kind == "backup and restore":
        return True
    for name in state.groups:
        for _, view in state.waiting(name):
            if view.postponed and view.attempts:  # it then counts as failing
                return False
    return all(set(caller.endings) <= {"succeeded"} for caller in state.callers.values())  # the history is not copied
