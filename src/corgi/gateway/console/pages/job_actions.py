"""The actions on single jobs: cancel, run now, retry, and send a value."""

import secrets
from typing import Any

import msgspec

from corgi import CorgiError, TracePlace
from corgi._internal import NamedSelection, is_job_id, send_or_refuse
from corgi.base.jobs.job_results import token_of
from corgi.gateway.console.formats import count, url
from corgi.gateway.console.letter_index import Source
from corgi.gateway.console.pages.job_view import name_children, view_of
from corgi.gateway.console.visit import Redirect, Result, View, Visit, confirm

VALUE_SHOWN = 500  # characters in a confirmation


async def cancel(visit: Visit) -> Result:
    """Cancel a job, after confirmation."""
    job, group = visit.query["job"], visit.query["group"]
    if visit.form is None:
        effects = [f"{group} will not receive it again. Other consumer groups are not affected."]
        effects += ["If it is running, its handler is asked to stop. The next job of its key waits until it has."]
        status = None if _is_timer(job) else (await view_of(visit, job)).snapshot.status
        if status is None or status.state == "delayed":
            effects = ["It will never be published, so no consumer group receives it."]
        elif steps := status.steps:
            children = [(step, child) for step in steps for child in step.children if child.state == "unfinished"]
            effects += ["Inside a saga, it first undoes its actions.", *name_children("also cancels", children)]
            effects += ["Their own unfinished children are cancelled too."] * bool(children)
        return confirm(f"Cancel the job {_short(job)}?", effects, "Cancel job", _back(visit))
    result = await visit.mq.jobs.cancel(job, group=group)
    progress = "was running" if result.running else "had run before" if result.started else "had not started"
    return Redirect(_back(visit), f"Cancelled the job. It {progress}.")


async def run_now(visit: Visit) -> Result:
    """End the wait of one job, or of all jobs in a state, after confirmation."""
    job, topic, group = visit.query["job"], visit.query["topic"], visit.query["group"]
    state: Any = visit.query["state"]
    if visit.form is None:
        if job:
            state = "delayed" if _is_timer(job) else (await view_of(visit, job)).snapshot.status.state
        delayed = state == "delayed"
        effect = "Delayed jobs are published at once, for all consumer groups." if delayed else "Attempts are kept."
        title = f"Run the job {_short(job)} now?" if job else f"Run all {state} jobs of {topic} now?"
        effects = [effect, "Earlier jobs of the same key, pauses and limits still apply."]
        effects += ["Flows keep waiting for their sleeps, values and children."] * (not job and state == "waiting")
        return confirm(title, effects, "Run now", _back(visit), gentle=True)
    if job:
        await visit.mq.jobs.run_now(job, group=group)
        return Redirect(_back(visit), "The job is due now.")
    ended = await visit.mq.jobs.run_all_now(topic, group=group, state=state)
    return Redirect(_back(visit), f"Ended the wait of {count(ended, 'job')}.")


async def retry(visit: Visit) -> Result:
    """Retry the dead letter of a job, after confirmation."""
    job = visit.query["job"]
    view = await view_of(visit, job)
    if view.snapshot.status.state != "dead":
        text = f"only a dead job can be retried, and this one is {view.snapshot.status.state}"
        raise CorgiError("invalid-argument", text, hint="go back and reload the job's page")
    if visit.form is None:
        steps = view.snapshot.status.steps
        failed = [(step, one) for step in steps if step.error for one in step.children if one.state != "succeeded"]
        effects = [f"It is delivered again, to {view.group} only, with new attempts."]
        effects += ["It continues at the step that has failed."] * bool(steps)
        effects += name_children("repeats", failed)
        return confirm(f"Retry the job {_short(job)}?", effects, "Retry job", _back(visit), gentle=True)
    letters = Source(view.topic, view.group).letters(visit.mq)
    if view.stored is None or view.is_submitted:
        token = view.snapshot.id.split("~")[1].encode()
        resolution = await letters.retry(
            NamedSelection(lambda letter: token_of(letter.headers) == token, jobs=[view.snapshot.id])
        )
    else:
        place = TracePlace(view.topic, view.stored.message.partition, view.stored.message.offset)
        resolution = await letters.retry(NamedSelection(lambda letter: letter.origin == place, jobs=[place]))
    if not resolution.resolved:
        why = "cannot be retried" if resolution.remaining else "was dropped, replayed or deleted"
        raise CorgiError("not-found", f"the job's dead letter {why}", hint="see the Dead letters page")
    return Redirect(_back(visit), "The job runs again.")


async def send(visit: Visit) -> Result:
    """Send a value to a flow, after confirmation. Submitting that form twice sends it once."""
    job, name, text = visit.query["job"], visit.query["name"], visit.query["value"]
    try:
        value = msgspec.json.decode(visit.query.raw("value"))
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        hint = 'a text needs double quotes, as in "yes"'
        raise CorgiError("invalid-argument", f"the value must be JSON, not {text[:100]!r}", hint=hint) from None
    if visit.form is None:
        effects = [f"The job receives {text[:VALUE_SHOWN]}{'…' * (len(text) > VALUE_SHOWN)} under the name {name}."]
        waits = [step.name.partition(" #")[0] for step in (await view_of(visit, job)).waits if step.kind == "wait"]
        effects += ["It does not wait for this name now, so it keeps the value until it does."] * (name not in waits)
        effects += ["A value cannot be taken back."]
        title, hidden = f"Send a value to the job {_short(job)}?", {"dedup_id": secrets.token_hex(12)}
        return confirm(title, effects, "Send value", _back(visit), gentle=True, hidden=hidden)
    await send_or_refuse(visit.mq.job(job), name, value, visit.form["dedup_id"] or None)
    return Redirect(_back(visit), f"Sent {name}.")


def _is_timer(job: str) -> bool:
    return "@" not in job and not is_job_id(job)


def _short(job: str) -> str:
    return job if "~name=" in job else job.partition("~")[0]


def _back(visit: Visit) -> str:
    """Return the page that the action was started on. Only a list of jobs names a topic."""
    if visit.query["topic"]:
        return url("/queues/jobs", **{name: visit.query[name] for name in ("topic", "group", "state")})
    return url("/job", id=visit.query["job"], group=visit.query["group"] or None)


ROUTES: dict[str, View] = {
    "/queues/jobs/cancel": cancel,
    "/queues/jobs/run-now": run_now,
    "/job/retry": retry,
    "/job/send": send,
}
