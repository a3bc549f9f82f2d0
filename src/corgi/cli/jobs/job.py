"""``corgi job``: list the jobs of a topic with queues, cancel them, and run them now. See also ``job_results``."""

import json
from datetime import datetime
from typing import Annotated, Any, Literal

from cyclopts import App, Parameter

from corgi.base.errors import CorgiError
from corgi.base.jobs.job_results import UNFINISHED
from corgi.cli.connection import ClusterOption, call, run
from corgi.cli.consumers.group_names import connected_for_group
from corgi.cli.exit_codes import Exit
from corgi.cli.jobs import job_results
from corgi.cli.jobs.queue_controls import ConsumerGroupOption, GroupOption, QueueTopicArgument, call_with_pauses
from corgi.cli.messages.message_format import as_json
from corgi.cli.output import OutputOption, print_json, print_table, report_done
from corgi.cli.terminal import one_line, plural, printable, say
lazy from corgi.client.admin.job_records import Job
lazy from corgi.client.admin.jobs import Cancellation
lazy from corgi.client.corgi import Corgi
lazy from corgi.client.pages import Page
lazy from corgi.client.results.snapshots import cancel_or_refuse

app = App(
    name="job",
    help="Submit jobs, wait for results, and list or steer jobs.",
    help_epilogue="""Examples:

corgi job submit resize --value cat.png --wait 30s

corgi job list mail --group senders --state running

corgi job cancel mail/0@17 --group senders

corgi job cancel TASK_ID --topic celery.celery --group workers

corgi job cancel celery.celery --all --task-name shop.mail --group workers

corgi job run-now mail --all --group senders""",
    help_format="plaintext",
)
ListedState = Literal[
    "ready", "running", "retrying", "waiting", "delayed",
    "succeeded", "failed", "dead", "cancelled", "purged", "expired", "skipped", "filtered", "any",
]  # fmt: skip
SHOWN_CHARACTERS = 40  # of a key or a value in a table

for _command in (job_results.submit, job_results.status, job_results.result, job_results.send):
    app.command(_command, help_epilogue="")


@app.command(name="list", help_epilogue="")
def list_(
    topic: QueueTopicArgument,
    /,
    *,
    group: ConsumerGroupOption,
    state: ListedState | None = None,
    key: str | None = None,
    task_id: str | None = None,
    task_name: str | None = None,
    limit: int = 20,
    after: str | None = None,
    tracebacks: Annotated[bool, Parameter(negative=())] = False,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """List a topic's jobs by state and key.

    Example: corgi job list mail --group senders --state retrying

    JSON: {"next", "jobs": [{"id", "state", "attempts", "due_ms", "worker",
    "running_ms", "cancelled", "error", "traceback",
    "job_id", "ended_ms", "task_id", "task_name", "message", "paused"}]}

    Parameters
    ----------
    state
        Which jobs to list. By default running, or with --key any. A finished job is listed while it is stored.
    key
        Only the jobs with this key, the latest first.
    task_id
        Only the jobs of the Celery, Django, Dramatiq or Taskiq task with this ID, in any unfinished state.
    task_name
        Only the jobs whose task has this name.
    limit
        How many to show, 1,000 at most.
    after
        Continue an earlier listing from this position.
    tracebacks
        Print the traceback of each job's last failure below the table.
    """
    state = state or ("running" if key is None else "any")
    listed_state = None if state == "any" or task_id is not None else state

    async def query(mq: Corgi) -> Page[Job]:
        return await mq.jobs.list(
            topic,
            group=group,
            state=listed_state,
            key=key,
            after=after,
            limit=limit,
            task_id=task_id,
            task_name=task_name,
        )

    page, is_paused = call_with_pauses(cluster, topic, group, query)
    if output == "json":
        jobs = [_document(job) | {"paused": is_paused(job.message.key)} for job in page.items]
        print_json({"next": page.next, "jobs": jobs})
        return Exit.OK
    if page.items:
        timing = "running for" if all(job.state == "running" for job in page.items) else "due"
        timing = timing if page.items[0].state in UNFINISHED else "ended"
        rows = [_row(job, paused=is_paused(job.message.key)) for job in page.items]
        if state == "any":
            rows_with_states = [(row[0], job.state, *row[1:]) for row, job in zip(rows, page.items, strict=True)]
            print_table(("job", "state", "key", ">failures", "time", "worker", "value"), rows_with_states)
        else:
            print_table(("job", "key", ">failures", timing, "worker", "value"), rows)
        _print_failures(page.items, tracebacks=tracebacks)
    if page.next is not None:
        say(f"there may be more; continue with --after {page.next}")
    elif not page.items and (task_id or task_name):
        say(f"{topic} has no {listed_state or 'unfinished'} task {one_line(task_id or task_name or '')}")
    elif not page.items:
        which = f"{'further ' if after else ''}jobs of {topic}" + (
            "" if key is None else f" with the key {one_line(key)}"
        )
        say(f"no {which} are {'stored' if state == 'any' else state}")
    return Exit.OK


@app.command(help_epilogue="")
def cancel(
    job: str,
    /,
    *,
    group: Annotated[str | None, Parameter(name=("--group", "-g"))] = None,
    topic: str | None = None,
    all_: Annotated[bool, Parameter(name="--all", negative=())] = False,
    task_name: str | None = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Cancel a delayed, waiting or running job, or all waiting tasks of one name.

    Example: corgi job cancel mail/0@17 --group senders

    JSON: {"started", "running"}, with --all {"count"}, or without --group {"id"}

    Parameters
    ----------
    job
        The job's ID, as shown by corgi job list. With --all, the topic.
    group
        The consumer group. A delayed job is refused if other groups would lose it too.
        Without it, JOB is the ID of a submitted job, and the right to publish is enough.
    topic
        With this, JOB is the ID of a framework's task in that topic, or a name that only one task has.
    all_
        Cancel all tasks of --task-name that are ready, wait for a retry, or are delayed.
    task_name
        With --all, the exact name of the tasks.
    """
    if all_ != (task_name is not None):
        hint = "to cancel tasks of every name: corgi queue purge"
        raise CorgiError("invalid-argument", "--all and --task-name require each other", hint=hint)
    if topic is not None and all_:
        raise CorgiError("invalid-argument", "--all takes the topic as its argument, and no --topic")
    if not group:
        if "~" not in job or all_ or topic is not None:
            raise CorgiError("invalid-argument", "--group is required, except with the ID of a submitted job")
        return _cancel_submitted(job, cluster, output)
    if task_name is not None:
        return _cancel_all(job, group, task_name, cluster, output)

    async def work() -> Cancellation:
        async with connected_for_group(cluster, group) as mq:
            return await mq.jobs.cancel(job, group=group, topic=topic)

    result = run(work())
    if output == "json":
        print_json({"started": result.started, "running": result.running})
    elif result.running:
        say(f"cancelled {job}; it was running, and its key waits until it has stopped")
    else:
        say(f"cancelled {job}; {'it had run before' if result.started else 'it had not started'}")
    return Exit.OK


@app.command(help_epilogue="")
def run_now(
    job: str,
    /,
    *,
    group: GroupOption,
    topic: str | None = None,
    all_: Annotated[bool, Parameter(name="--all", negative=())] = False,
    state: Literal["retrying", "waiting", "delayed"] | None = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """End the delay or the backoff of a job, or of all jobs of a topic.

    Example: corgi job run-now mail --all --state retrying --group senders

    JSON: {"id"}, or with --all {"count"}

    Parameters
    ----------
    job
        The job's ID, as shown by corgi job list. With --all, the topic.
    group
        The consumer group. A delayed job is published for all groups.
    topic
        With this, JOB is the ID of a framework's task in that topic, or a name that only one task has.
    all_
        Run all jobs of the topic that are retrying, waiting or delayed.
    state
        With --all, run only the jobs in this state.
    """
    if state is not None and not all_:
        raise CorgiError("invalid-argument", "--state requires --all")
    if topic is not None and all_:
        raise CorgiError("invalid-argument", "--all takes the topic as its argument, and no --topic")

    async def work() -> int:
        async with connected_for_group(cluster, group) as mq:
            if all_:
                return await mq.jobs.run_all_now(job, group=group, state=state)
            await mq.jobs.run_now(job, group=group, topic=topic)
            return 1

    count = run(work())
    text = f"ended the wait of {plural(count, 'job')}" if all_ else f"{job} is due now"
    report_done(output, {"count": count} if all_ else {"id": job}, text)
    return Exit.OK


def _cancel_submitted(job: str, cluster: str | None, output: str) -> int:
    call(cluster, lambda mq: cancel_or_refuse(mq.job(job)))
    report_done(output, {"id": job}, f"cancelled {job}")
    return Exit.OK


def _cancel_all(topic: str, group: str, task_name: str, cluster: str | None, output: str) -> int:
    async def work() -> int:
        async with connected_for_group(cluster, group) as mq:
            return await mq.jobs.cancel_all(topic, group=group, task_name=task_name)

    count = run(work())
    report_done(output, {"count": count}, f"cancelled {plural(count, 'task')} named {one_line(task_name)}")
    return Exit.OK


def _document(job: Job) -> dict[str, Any]:
    fields = (
        "id",
        "state",
        "attempts",
        "due_ms",
        "worker",
        "running_ms",
        "cancelled",
        "error",
        "traceback",
        "job_id",
        "ended_ms",
        "task_id",
        "task_name",
        "held_by",
    )
    return {name: getattr(job, name) for name in fields} | {"message": json.loads(as_json(job.message))}


def _row(job: Job, *, paused: bool) -> tuple[str, str, int, str, str, str]:
    if job.state == "running":
        timing = "unknown" if job.running_ms is None else f"{job.running_ms / 1000:.1f} s"
        timing += ", cancelled" if job.cancelled else ""
    elif job.state not in UNFINISHED:
        timing = _local_time(job.ended_ms) if job.ended_ms else "unknown"
    else:
        timing = _local_time(job.due_ms) if job.due_ms else "now"
        timing = f"after the transaction {one_line(job.held_by)}" if job.held_by else timing
        if paused:
            timing = "paused" if timing == "now" else f"{timing}, paused"
    return job.id, _shown(job.message.key), job.attempts, timing, one_line(job.worker), _content(job)


def _local_time(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000).astimezone().isoformat(" ", "seconds")


def _content(job: Job) -> str:
    """Return a task's name and ID as Celery logs them, or else the start of the value."""
    return one_line(f"{job.task_name}[{job.task_id}]") if job.task_name else _shown(job.message.value)


def _print_failures(jobs: list[Job], *, tracebacks: bool) -> None:
    failed = [job for job in jobs if job.error]
    if not failed:
        return
    if tracebacks:
        for job in failed:
            print(f"\n{job.id}:\n{printable(job.traceback or job.error)}")
        return
    print()
    print_table(("job", "last error"), [(job.id, one_line(job.error)) for job in failed])
    if any(job.traceback for job in failed):
        say("add --tracebacks to see the tracebacks")


def _shown(data: bytes | None) -> str:
    text = one_line((data or b"")[: 4 * SHOWN_CHARACTERS].decode(errors="replace"))
    return text if len(text) <= SHOWN_CHARACTERS else text[: SHOWN_CHARACTERS - 1] + "…"
