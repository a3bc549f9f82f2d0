"""Whether, and for which topics, a mirror may copy job state.

A topic that denies it may have follow-ups among its timers, so every cut is incomplete (``mirror.cuts``). A standby
that has never had job state gets none for any topic, because a promotion would then insist on verifying it (ADR 45).
"""

from collections.abc import Sequence

from corgi.base.errors import CorgiError
from corgi.mirror.source import JobSource, SourceTopic
from corgi.mirror.target import Target
from corgi.wire.messages import TopicInfo

type Pair = tuple[SourceTopic, TopicInfo]


async def has_copied_jobs(target: Target, topics: Sequence[Pair]) -> bool:
    """Return whether a mirror has ever copied the job state of one of these queues. Raises CorgiError."""
    queues = [copy for _, copy in topics if copy.settings.queues]
    found = await target.describe([(copy, number) for copy in queues for number in range(len(copy.groups))])
    return any(one.jobs_behind_ms >= 0 for one in found.values())


async def denied_topics(source: JobSource, target: Target, topics: Sequence[Pair]) -> dict[str, str]:
    """Return the error message for each topic whose job state either cluster denies. Raises any other CorgiError."""
    denied = {}
    for topic, copy in topics:
        try:
            await source.job_feed(topic.leaders[0].lane).check_access([(source.topic_id(topic), 0)])
            await target.job_feed(copy.groups[0]).check_access([(copy.topic, 0)])
        except CorgiError as error:
            if error.code != "permission-denied":
                raise
            denied[topic.name] = error.message
    return denied
