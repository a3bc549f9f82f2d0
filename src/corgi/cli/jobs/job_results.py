"""``corgi job submit``, ``status``, ``result`` and ``send``: jobs whose outcome a caller can wait for."""

import json
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from typing import Annotated, Any
lazy import asyncio

from cyclopts import Parameter
lazy import msgspec

from corgi.base.errors import CorgiError, reworded, write_error
from corgi.base.limits import LARGE_BATCH_BYTES_MAX
from corgi.cli.connection import ClusterOption, call, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.messages.input_files import STDIN, unreadable
from corgi.cli.messages.message_format import bytes_field, harmless
from corgi.cli.output import OutputOption, print_json, print_table, print_value, report_done
from corgi.cli.terminal import one_line, say
lazy from corgi.cli.messages.pub import parse_header
lazy from corgi.client.arguments import seconds
lazy from corgi.client.journals.listing import JobStep
lazy from corgi.client.results.job import SubmittedJob
lazy from corgi.client.results.snapshots import (
    JobSnapshot,
    await_snapshot,
    notable_children,
    send_or_refuse,
    snapshot_of,
)

CHILDREN_SHOWN = 20  # of each call, in a table
WaitOption = Annotated[
    str | None, Parameter(help="How long to wait for the job to end, such as 30s. Its progress goes to stderr.")
]


def submit(
    topic: str,
    file: str | None = None,
    /,
    *,
    value: str | None = None,
    key: str | None = None,
    header: Annotated[tuple[str, ...], Parameter(negative=())] = (),
    delay: str | None = None,
    priority: int | None = None,
    expires: str | None = None,
    dedup_id: str | None = None,
    unique: str | None = None,
    name: str | None = None,
    wait: WaitOption = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Submit one job and print its ID or, with --wait, its result.

    With --wait, the exit code is that of corgi job result. An error during the
    wait is in doubt, because the job stays submitted.

    Example: corgi job submit resize --value cat.png --wait 30s

    JSON: {"id", "duplicate"}, or with --wait as for corgi job status

    Parameters
    ----------
    topic
        A topic that was created with --results.
    file
        A file whose whole content is the job's value. Default: stdin.
    value
        The job's value, instead of a file.
    key
        The job's key.
    header
        A header as NAME=VALUE. Repeatable.
    delay
        Run the job only after this time, such as 1h30m.
    priority
        On a topic with priorities, higher ones run sooner.
    expires
        Do not start the job after this time, such as 10m.
    dedup_id
        If a recent job has this ID, use that job instead of submitting another.
    unique
        If an unfinished job has this name and the same key, use that job instead.
    name
        Name the job, so that TOPIC~name=NAME is its ID. If a job has the name, use that one.
    """
    if file is not None and value is not None:
        raise CorgiError("invalid-argument", "give either a file or --value, not both")
    wait_s = _wait_s(wait)
    headers = [parse_header(pair) for pair in header]
    content = _read(file or STDIN[0]) if value is None else os.fsencode(value)

    async def work() -> int:
        async with connected(cluster) as mq:
            job = await mq.submit(
                topic, content, key=key, headers=headers, delay=delay, priority=priority, expires=expires,
                dedup_id=dedup_id, unique=unique, name=name,
            )  # fmt: skip
            if job.duplicate:
                option = "--name" if name else "--dedup-id" if unique is None else "--unique name"
                say(f"an earlier job has this {option}, so nothing was submitted")
            if wait is not None:
                say(f"waiting for {job.id}")
                return _print_result(await _follow_submitted(job, wait_s), output)
            print_value(output, {"id": job.id, "duplicate": job.duplicate}, job.id)
            return Exit.OK

    return run(work())


def status(
    job: str, /, *, wait: WaitOption = None, cluster: ClusterOption = None, output: OutputOption = "table"
) -> int:
    """Show the state, progress, steps and result of a submitted job or batch.

    The exit code is 0 if it has succeeded, 6 if it has not ended, and 7 if it
    has ended without a result.

    Example: corgi job status "$JOB" --wait 1m

    JSON: {"id", "state", "ended", "error", "progress", "result"}. A binary
    result is in "result_base64". A finished batch adds "jobs" and "failed".
    A job with steps adds "steps": [{"name", "kind", "state", "started",
    "ended", "due", "error", "children": [{"id", "state", "error", "ended"}]}].

    Parameters
    ----------
    job
        The ID that corgi job submit has printed.
    """
    snapshot = _look_up(job, wait, cluster)
    if output == "json":
        print_json(_document(snapshot))
    else:
        for name, text in _fields(snapshot).items():
            print(f"{name + ':':<10}{one_line(text)}")
        if steps := snapshot.status.steps:
            print()
            rows = [row for step in steps for row in _step_rows(step)]
            print_table(("step", "kind", "state", "started", "ended", "detail"), rows)
    return _exit_of(snapshot)


def result(
    job: str, /, *, wait: WaitOption = None, cluster: ClusterOption = None, output: OutputOption = "table"
) -> int:
    """Print the result of a submitted job: exactly to a file or pipe, and escaped to a terminal.

    The exit code is 0 if it has succeeded, 6 if it has not ended, and 7 if it
    has ended without a result.

    Example: corgi job result "$JOB" --wait 1m > small.png

    JSON: as for corgi job status

    Parameters
    ----------
    job
        The ID that corgi job submit has printed.
    """
    return _print_result(_look_up(job, wait, cluster), output)


def send(
    job: str,
    name: str,
    /,
    *,
    value: str,
    dedup_id: str | None = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Send a value to a job that waits for it, or will.

    A wait takes the first value for its name, and a mailbox takes each.

    Example: corgi job send "$JOB" approval --value true

    JSON: {"id", "name"}

    Parameters
    ----------
    job
        The ID of a submitted job.
    name
        The name that the job passes to wait_for.
    value
        The value, as JSON.
    dedup_id
        A repeated ID counts once.
    """
    try:
        decoded = msgspec.json.decode(os.fsencode(value))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        hint = "a text needs double quotes, as in --value '\"yes\"'"
        raise CorgiError("invalid-argument", f"--value must be JSON, not {value!r:.100}", hint=hint) from error
    call(cluster, lambda mq: send_or_refuse(mq.job(job), name, decoded, dedup_id))
    report_done(output, {"id": job, "name": name}, f"sent {name} to {job}")
    return Exit.OK


def _look_up(job: str, wait: str | None, cluster: str | None) -> JobSnapshot:
    wait_s = _wait_s(wait)
    return call(cluster, lambda mq: _follow(mq.job(job), wait_s))


async def _follow_submitted(job: SubmittedJob[bytes], wait_s: float) -> JobSnapshot:
    """Like ``_follow``. An error is not a refusal, because a script would then submit the job again."""
    try:
        return await _follow(job, wait_s)
    except CorgiError as error:
        if job.duplicate:
            raise
        text = f"the job was submitted, but waiting for it failed with {error.code}: {error.message}"
        hint = f"do not submit it again; see: corgi job result {job.id}"
        raise reworded(write_error(error, in_doubt=True), text, hint=hint) from error


async def _follow(job: SubmittedJob[bytes], wait_s: float) -> JobSnapshot:
    """Report the job's progress until it has ended, or the wait is over."""
    if wait_s:
        was_seen = False
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                async for current in job.follow(None):
                    was_seen |= not current.ended
                    if not current.ended and current.progress is not None:
                        say(f"{current.state}: {one_line(_json(current.progress))}")
            return await snapshot_of(job, current, was_seen=was_seen)
    return await await_snapshot(job)


def _wait_s(wait: str | None) -> float:
    return 0.0 if wait is None else seconds(wait, "--wait", zero=True)


def _read(path: str) -> bytes:
    try:
        with open(0 if path in STDIN else path, "rb", closefd=path not in STDIN) as source:
            content = source.read(LARGE_BATCH_BYTES_MAX + 1)
    except OSError as error:
        raise unreadable(path, error) from None
    if len(content) > LARGE_BATCH_BYTES_MAX:
        raise CorgiError("record-too-large", f"a job can have at most {LARGE_BATCH_BYTES_MAX} bytes")
    return content


def _print_result(snapshot: JobSnapshot, output: str) -> int:
    current = snapshot.status
    if output == "json":
        print_json(_document(snapshot))
    elif not current.ended:
        say(f"the job is still {current.state}; wait for it with: corgi job result {snapshot.id} --wait 1m")
    elif current.state != "succeeded":
        say(f"the job has no result: {current.state}" + (f", {one_line(current.error)}" if current.error else ""))
    elif snapshot.batch is not None:
        print(_fields(snapshot)["jobs"])
    elif snapshot.result is not None:
        sys.stdout.buffer.write(harmless(snapshot.result) + b"\n" if sys.stdout.isatty() else snapshot.result)
        sys.stdout.buffer.flush()
    return _exit_of(snapshot)


def _fields(snapshot: JobSnapshot) -> dict[str, str]:
    current = snapshot.status
    fields = {"job": snapshot.id, "state": current.state}
    if current.error:
        fields["error"] = current.error
    if current.progress is not None:
        fields["progress"] = _json(current.progress)
    if snapshot.result is not None:
        fields["result"] = snapshot.result.decode(errors="backslashreplace")
    if snapshot.batch is not None:
        total, failed = len(snapshot.batch.jobs), len(snapshot.batch.failed)
        fields["jobs"] = f"{total - failed} of {total} succeeded"
    return fields


def _step_rows(step: JobStep) -> Iterator[tuple[str, ...]]:
    due = f"until {_time(step.due)}" if step.due and step.state == "waiting" else ""
    yield step.name, step.kind, step.state, _time(step.started), _time(step.ended), one_line(step.error) or due
    for position, child in notable_children(step, CHILDREN_SHOWN):
        detail = one_line(f"{child.id or ''} {child.error}".strip())
        yield f"  {position}", "child", child.state, "", _time(child.ended), detail
    if (omitted := len(step.children) - CHILDREN_SHOWN) > 0:
        yield "", "", "", "", "", f"and {omitted:,} more, which --output json lists"


def _time(time: datetime | None) -> str:
    return "" if time is None else time.astimezone().isoformat(" ", "seconds")


def _document(snapshot: JobSnapshot) -> dict[str, Any]:
    current = snapshot.status
    document = {"id": snapshot.id, "state": current.state, "ended": current.ended, "error": current.error}
    document |= {"progress": current.progress, **bytes_field("result", snapshot.result)}
    if snapshot.batch is not None:
        document |= {"jobs": snapshot.batch.jobs, "failed": snapshot.batch.failed}
    if current.steps:
        document["steps"] = msgspec.to_builtins(current.steps)
    return document


def _json(progress: object) -> str:
    return json.dumps(progress, ensure_ascii=False)


def _exit_of(snapshot: JobSnapshot) -> Exit:
    if not snapshot.status.ended:
        return Exit.UNFINISHED
    return Exit.OK if snapshot.status.state == "succeeded" else Exit.NO_RESULT
