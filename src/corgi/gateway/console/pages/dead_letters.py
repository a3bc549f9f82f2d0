"""Dead letters grouped by error, and retrying or dropping one, a selection, an error or all of them."""

import asyncio
from collections.abc import AsyncIterator, Callable

from corgi import DeadLetter, Resolution
from corgi._internal import NamedSelection, read_previews, start_task
from corgi.base.errors import CorgiError
from corgi.gateway import problems
from corgi.gateway.console.downloads import as_csv
from corgi.gateway.console.formats import count, message_url
from corgi.gateway.console.letter_index import NOT_COUNTED, OTHER, ErrorGroup, LetterIndex, Source
from corgi.gateway.console.monitor import Job
from corgi.gateway.console.pages.groups import places
from corgi.gateway.console.pages.topics import consumers_of
from corgi.gateway.console.visit import ROWS, Download, Redirect, Result, View, Visit, confirm, page

SOURCES_SHOWN = 10
ERRORS_SHOWN = 10  # per source, unless it is the only one shown
INDEX_WAIT_S = 5.0  # for an action; a page shows progress instead
JOB_WAIT_S = 2.0  # a longer action continues in the background
_NOT_RECEIVED = "their originals are deleted or expired, or the group would not get them: publish them again instead"
_REFUSED = "they were refused, or are unverified: see corgi dlq replay --help"


async def dead_letters(visit: Visit) -> Result:
    """What failed, and why?"""
    monitor = visit.monitor
    await visit.load(monitor.dead)
    counts = (monitor.dead.value or NOT_COUNTED).sizes
    sources = [_source(visit)] if "topic" in visit.query else sorted(s for s, size in counts.items() if size)
    indexes = [monitor.letters(source) for source in sources[:SOURCES_SHOWN]]
    await asyncio.gather(*[feed.get(0.1) for _, feed in indexes])
    for _, feed in indexes:
        if feed.error is not None and "topic" in visit.query and not feed.error.retryable:
            raise feed.error.copy()
    ended = [_report(job) for job in monitor.jobs.values() if job.task.done()]
    monitor.jobs = {source: job for source, job in monitor.jobs.items() if not job.task.done()}
    return page(
        "dead_letters", indexes=[index for index, _ in indexes], more=sources[SOURCES_SHOWN:], counts=counts,
        dead=monitor.dead.value, jobs=monitor.jobs, ended=ended, errors_max=None if len(sources) == 1 else ERRORS_SHOWN,
    )  # fmt: skip


async def letters(visit: Visit) -> Result:
    """The letters with one error, newest first."""
    source = _source(visit)
    index, feed = visit.monitor.letters(source)
    await (visit.load(feed) if index.loaded else feed.get(INDEX_WAIT_S))
    if feed.error is not None and not feed.error.retryable:
        raise feed.error.copy()
    error = _error_group(visit, index)
    shown = visit.slice(range(error.size))
    found = await read_previews(visit.mq.topics, index.topic, error.newest(shown.first, ROWS))
    rows = [
        (letter, letter.error, letter.attempts, _history_link(letter, index)) for letter in map(DeadLetter.of, found)
    ]
    await visit.decoding.load([letter for letter, *_ in rows])
    example = next((letter for letter, *_ in rows if letter.traceback), None)
    return page("letters", source=source, error=error, shown=shown, rows=rows, example=example)


async def download(visit: Visit) -> Result:
    """The unresolved letters, or those with one error, as CSV."""
    source = _source(visit)
    select = await _selection(visit, source)
    redrive = source.letters(visit.mq)
    await redrive.backlog()  # fail before the download starts

    async def chosen() -> AsyncIterator[DeadLetter]:
        async for letter in redrive.unresolved():
            if select(letter):
                yield letter

    return Download("dead-letters.csv", "text/csv", as_csv(chosen()))


async def resolve(visit: Visit) -> Result:
    """Retry or drop letters, after confirmation. Letters that arrive after the question are not affected."""
    source, action, monitor = _source(visit), visit.query["action"], visit.monitor
    if action not in ("retry", "replay", "drop"):
        raise CorgiError("invalid-argument", "the action must be retry, replay or drop")
    if visit.form is None:
        return await _ask(visit, source, action)
    if source in monitor.jobs and not monitor.jobs[source].task.done():
        raise CorgiError("transaction-in-progress", "another action on these dead letters is running", hint="wait")
    select, ends = await _selection(visit, source), dict(places(visit.form["ends"].split()))
    total, named = visit.form.number("total"), set(places(visit.query.all("letter")))
    redrive = source.letters(visit.mq)

    def was_confirmed(letter: DeadLetter) -> bool:
        return letter.offset < ends.get(letter.partition, 0) and select(letter)

    async def run() -> Resolution:
        async with monitor.lease():  # keeps the client open after this request
            operation = {"retry": redrive.retry, "replay": redrive.replay, "drop": redrive.drop}[action]
            return await operation(NamedSelection(was_confirmed, named) if named else was_confirmed)

    job = monitor.jobs[source] = Job(action, total, redrive, start_task(run()))
    await asyncio.wait([job.task], timeout=JOB_WAIT_S)
    if not job.task.done():
        return Redirect("/dead-letters")
    monitor.jobs.pop(source, None)
    await asyncio.gather(monitor.dead.renew(), monitor.letters(source)[1].renew())
    if not job.task.cancelled():  # from another window
        job.task.result()
    return Redirect("/dead-letters", _report(job))


async def cancel(visit: Visit) -> Result:
    """Stop a running action. The letters that it has resolved stay resolved."""
    job = visit.monitor.jobs.get(_source(visit))
    if visit.form is not None and job is not None and job.task.cancel():
        await asyncio.wait([job.task])
    return Redirect("/dead-letters")


async def _ask(visit: Visit, source: Source, action: str) -> Result:
    index, feed = visit.monitor.letters(source)
    await asyncio.gather(feed.get(INDEX_WAIT_S), visit.monitor.groups.get())
    if feed.error is not None:
        raise feed.error.copy()
    ends = dict(index.read_to)
    if chosen := set(places(visit.query.all("letter"))):
        total, which = len(chosen), ""
        ends = {partition: offset + 1 for partition, offset in sorted(chosen)}
    elif "selection" in visit.query:
        raise CorgiError("invalid-argument", "no dead letter is selected", hint="go back and select some")
    elif "error" in visit.query:
        error = _error_group(visit, index)
        total, which = error.size, f" with the error “{error.pattern}”"
    else:
        total, which = index.size, ""
    effects = [f"This affects {count(total, 'dead letter')} of {source.group} in {source.topic}{which}."]
    if not chosen and (index.unread or not index.loaded):
        effects.append("More dead letters are still being grouped, and are not included. Reload to include them.")
    if action == "drop" and index.redriven:
        effects.append(f"They will not be handled, and are deleted from {index.topic}.")
    elif action == "drop":
        effects.append(f"They will not be handled. They stay readable in {source.dead_topic} until its retention ends.")
    elif action == "retry":
        effects.append(f"The original messages are delivered again, to {source.group} only.")
    else:
        others = [name for name in consumers_of(visit, source.topic) if name != source.group]
        also = f", including {', '.join(others[:10])}, which may have handled them already" if others else ""
        effects.append(f"They are published to {source.topic} again. Every consumer of the topic receives them{also}.")
    hidden = {"total": total, "ends": " ".join(f"{partition}.{offset}" for partition, offset in ends.items())}
    verb = "Drop" if action == "drop" else "Retry"
    other = ("Publish them to the topic again instead", visit.link(action="replay")) if action == "retry" else None
    return confirm(
        f"{verb} {count(total, 'dead letter')}?", effects, f"{verb} {total:,}", "/dead-letters", hidden=hidden,
        gentle=action != "drop", alternative=other if len(chosen) <= 1 else None,
    )  # fmt: skip


async def _selection(visit: Visit, source: Source) -> Callable[[DeadLetter], bool]:
    if chosen := set(places(visit.query.all("letter"))):
        return lambda letter: (letter.partition, letter.offset) in chosen
    if "error" not in visit.query:
        return lambda _: True
    index, feed = visit.monitor.letters(source)
    await feed.get(INDEX_WAIT_S)
    error = _error_group(visit, index)
    if error.id == OTHER:
        return lambda letter: error.holds(letter.partition, letter.offset)
    return lambda letter: letter.error_pattern == error.pattern


def _source(visit: Visit) -> Source:
    return Source(visit.query["topic"], visit.query["group"])


def _error_group(visit: Visit, index: LetterIndex) -> ErrorGroup:
    found = next((group for group in index.groups if group.id == visit.query["error"]), None)
    if found is None:
        raise CorgiError("not-found", "no dead letters with this error are left", hint="see the Dead letters page")
    return found


def _history_link(letter: DeadLetter, index: LetterIndex) -> str:
    """Link to the original message, unless it was deleted when its letter moved to a redrive topic."""
    place = letter if index.redriven else letter.origin or letter
    return message_url(place.topic, place.partition, place.offset)


def _report(job: Job) -> str:
    text = f"{'Dropped' if job.verb == 'drop' else 'Retried'} {count(job.letters.resolved, 'dead letter')}."
    if job.task.cancelled():
        return f"{text} The rest was cancelled."
    if (failure := job.task.exception()) is not None:
        return f"{text} Then the action failed: {problems.error_of(failure).message}"
    if remaining := job.task.result().remaining:
        why = _NOT_RECEIVED if job.verb == "retry" else _REFUSED
        return f"{text} {remaining:,} remain, because {why}."
    return text


ROUTES: dict[str, View] = {
    "/dead-letters": dead_letters,
    "/dead-letters/error": letters,
    "/dead-letters/csv": download,
    "/dead-letters/resolve": resolve,
    "/dead-letters/cancel": cancel,
}
