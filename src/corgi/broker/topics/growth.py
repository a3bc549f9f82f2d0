"""The refusal to add partitions to a topic whose stored messages depend on their number.

More partitions move most keys. A compacted topic would keep their old values beside the new ones. Colocated topics
would no longer have a key in partitions with the same number.

A message that arrives between this check and the change is still found by key (``key_index/scattered``).
"""

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId
from corgi.base.limits import GROUPS_MAX
from corgi.base.topics.part_names import letter_stems, source_of_letters
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.broker.service.queries import Queries
from corgi.broker.topics.offsets import END, PLACES, START, OffsetQuery, Wanted
from corgi.core.state.metadata.topics import Topic, Topics

_GUIDE = 'see "Add partitions" in docs/guides/topics.md'


async def check_growth(
    topics: Topics, queries: Queries, topic: Topic, settings: ParsedSettings, partitions: int, timeout_s: float
) -> None:
    """Raise CorgiError "invalid-argument" unless a topic may grow to ``partitions``, with these new settings.

    Letter topics and copies follow their source. A colocated topic may catch up with one that has grown.
    """
    if settings.is_following or _holds_letters(topics, topic):
        return
    if settings.compacted and await _has_messages(queries, topic, timeout_s):
        text = f"{topic.name!r} is compacted and has messages, whose keys would move to other partitions"
        raise CorgiError("invalid-argument", f"{text}; copy it into a new topic with more partitions: {_GUIDE}")
    if topic.anchor < GROUPS_MAX:  # topics can share such an anchor by chance
        return
    others = [one for one in topics.relatives(topic) if not _holds_letters(topics, one)]
    if not others or partitions in [one.partitions for one in others]:
        return
    for one in (topic, *others):
        if await _has_messages(queries, one, timeout_s):
            other = others[0] if one is topic else one
            text = f"{topic.name!r} is colocated with {other.name!r}, and {one.name!r} has messages"
            remedy = f"copy them into new topics with more partitions: {_GUIDE}"
            raise CorgiError("invalid-argument", f"{text}, whose keys would move to other partitions; {remedy}")


def _holds_letters(topics: Topics, topic: Topic) -> bool:
    is_named_so = topic.source != "" and any(letter_stems(topic.name))
    return is_named_so or bool(source_of_letters(topic.name, topics.by_name))


async def _has_messages(queries: Queries, topic: Topic, timeout_s: float) -> bool:
    wanted: dict[GroupId, list[Wanted]] = {}
    for partition, group in enumerate(topic.partition_groups()):
        wanted.setdefault(group, []).extend([(topic.topic, partition, START), (topic.topic, partition, END)])
    asked = {group: OffsetQuery(tuple(some)) for group, some in wanted.items()}
    results = await queries.query(None, PLACES, asked, timeout_s)
    results.check()
    offsets = {row.wanted[1:]: row.offset for row in results.all()}  # -1 in a partition that is not open yet
    return any(offsets[partition, START] < offsets[partition, END] for partition in range(topic.partitions))
