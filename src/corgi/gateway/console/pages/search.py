"""The search for jobs in all queues, by ID, name, key or task ID."""

from typing import Any

from corgi import CorgiError, TopicDescription
from corgi._internal import JobQueue, Matches, is_job_id, is_stored_id, matches_in, search_jobs
from corgi.base.jobs.job_results import GROUP_DEFAULT, source_of
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.gateway.console.formats import url
from corgi.gateway.console.functions import app_of
from corgi.gateway.console.pages.topics import consumers_of
from corgi.gateway.console.visit import ROWS, Redirect, Result, View, Visit, page

TEXT_CHARACTERS_MAX = 1_000
TONES = {"succeeded": "good", "dead": "bad", "retrying": "warn", "failed": "warn", "expired": "warn", "running": "info"}


async def search(visit: Visit) -> Result:
    """What has happened to this job, or to this customer's jobs?"""
    text, topic = visit.query["q"].strip(), visit.query["topic"]
    if len(text) > TEXT_CHARACTERS_MAX:
        raise CorgiError("invalid-argument", f"a search has at most {TEXT_CHARACTERS_MAX} characters")
    await visit.load(visit.monitor.topics)
    topics = visit.monitor.topics.value or {}
    if not topic and (is_job_id(text) or is_stored_id(text)) and text.partition("~")[0].partition("/")[0] in topics:
        return Redirect(url("/job", id=text))
    following = ""
    if not text:
        matches = Matches([], [], 0)
    elif topic:
        queue = _queue(await visit.mq.topics.describe(topic), visit.query["group"])
        by: Any = "task" if visit.query["by"] == "task" else "key"
        found = await matches_in(visit.mq.jobs, queue, text, by, visit.query["after"] or None, ROWS)
        matches, following = Matches(found.items, [], 1), visit.link(after=found.next) if found.next else ""
    else:
        await visit.monitor.groups.get()
        skip = visit.query.number("skip", 0)
        queues = [_queue(one, group) for _, one in sorted(topics.items()) for group in groups_of(visit, one)][skip:]
        matches = await search_jobs(visit.mq.jobs, text, queues)
        following = visit.link(skip=skip + matches.searched) if matches.searched < len(queues) else ""
    await visit.decoding.load([one.job.message for one in matches.found if one.job is not None])
    return page("search", text=text, topic=topic, matches=matches, following=following, tones=TONES)


def groups_of(visit: Visit, topic: TopicDescription) -> list[str]:
    """Return the consumer groups for which a topic's messages are jobs. One with results has only one that counts."""
    settings = ParsedSettings.of(topic.config)
    if not settings.queues or source_of(topic.name, topic.config):
        return []
    return [settings.results_group] if settings.results_group else consumers_of(visit, topic.name) or [GROUP_DEFAULT]


def _queue(topic: TopicDescription, group: str) -> JobQueue:
    has_results = group == ParsedSettings.of(topic.config).results_group
    return JobQueue(topic.name, group, has_results, has_tasks=not app_of(topic))


ROUTES: dict[str, View] = {"/search": search}
