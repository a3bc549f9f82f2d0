"""The dead jobs whose messages are deleted, so that only their dead letters remain.

A queue deletes a finished job by the time of its publication, so a long flow's message goes as soon as it dies.
"""

from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.jobs import dead_letters
from corgi.base.topics import part_names
from corgi.client.admin.dead_letters import DeadLetter
from corgi.client.admin.job_candidates import FIRST_PAGE, Candidates, Traced, parse_position
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Message
from corgi.client.pages import Load, Page
from corgi.client.trace.finder import Hit, requests_for
from corgi.client.trace.traces import Traces, traced_message
from corgi.client.transport.letter_cursors import letter_cursors
from corgi.client.transport.requests import route_of
from corgi.client.transport.shell import Shell


class DeadJob(NamedTuple):
    """A job's message as its letter has kept it, at its original position."""

    message: Message[bytes]
    letter: DeadLetter


async def lone_letters(
    shell: Shell,
    route: TopicRoute,
    group: str,
    *,
    key: bytes | None = None,
    header: tuple[str, bytes] | None = None,
    after: str = FIRST_PAGE,
    limit: int,
) -> Page[DeadJob]:
    """Return a page of the unresolved letters without originals. There are none if the caller may not read them."""
    parse_position(after)
    try:
        dead = await route_of(shell, part_names.dead_topic(route.name, group))
        cursors = await letter_cursors(shell, group, dead.topic, range(dead.partitions))
        unresolved = {one.first.partition: one.unresolved for one in cursors if one.unresolved}
        requests = [one for one in requests_for(shell, dead, key, header, None, None) if one.partition in unresolved]

        async def describe(traced: list[Traced], _load: Load) -> list[DeadJob]:
            found = [
                DeadLetter.of(traced_message(dead.name, partition, info))
                for partition, info in traced
                if any(first <= info.offset < end for first, end in unresolved[partition])
            ]
            return await _without_originals(shell, route, found)

        return await Candidates(shell, dead, [], requests, after, describe).page(limit) if requests else Page([], None)
    except CorgiError as error:
        if error.code not in ("unknown-topic", "permission-denied"):
            raise
        return Page([], None)


async def _without_originals(shell: Shell, route: TopicRoute, letters: list[DeadLetter]) -> list[DeadJob]:
    jobs: dict[tuple[int, int], DeadJob] = {}
    for letter in letters:
        origin = letter.origin
        if origin is not None and origin.topic == route.name and origin.partition < route.partitions:
            headers = tuple([header for header in letter.headers if header[0] not in dead_letters.OWN])
            place = origin.partition, origin.offset
            message = Message(route.name, *place, letter.timestamp, letter.key, letter.value, headers)
            jobs.setdefault(place, DeadJob(message, letter))
    stored = await Traces(shell).infos_of(route, [Hit(0, *place) for place in jobs])
    for partition, info in stored:
        del jobs[partition, info.offset]
    return [*jobs.values()]
