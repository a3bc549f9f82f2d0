"""Topic patterns such as ``orders.*``, and the topics that match them now."""

import logging
import re
from collections.abc import Iterable, Sequence
from operator import attrgetter

from corgi.base.errors import BY_CODE, CorgiError
from corgi.base.ids import RESERVED_NAMES
from corgi.base.jobs import end_notices, job_results
from corgi.base.limits import TOPIC_NAME_MAX
from corgi.base.topics import part_names
from corgi.client.arguments import topic_name
from corgi.client.core.names import WILDCARD
from corgi.client.core.routing import TopicRoute
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.messages import Metadata, MetadataReply, TopicInfo

logger = logging.getLogger("corgi.client")
FOLLOWED_MAX = 500  # each may also have a retry topic
_PATTERN = re.compile(rf"[A-Za-z0-9._-]{{0,{TOPIC_NAME_MAX}}}\*")
_UNKNOWN_TOPIC = BY_CODE["unknown-topic"].number


def is_pattern(name: object) -> bool:
    return isinstance(name, str) and WILDCARD in name


def name_or_pattern(text: str) -> str:
    """Validate a topic's name, or a prefix that is followed by ``*``. Raises "invalid-topic-name"."""
    if not is_pattern(text):
        return topic_name(text)
    if not _PATTERN.fullmatch(text):
        hint = 'a pattern is the beginning of a name and one "*", such as "orders.*"'
        raise CorgiError("invalid-topic-name", f"{text!r:.300} is not a topic pattern", hint=hint)
    return text


class TopicSelection:
    """The topics of some names and patterns. With the consumer's ``group``, it logs those that it skips by name.

    Attributes:
        routes: The selected topics as of the last ``refresh``, by name.
        listed: The number of topics that the cluster listed then.
        description: The names and patterns, for messages.
    """

    def __init__(self, shell: Shell, wanted: Sequence[str], group: str | None = None) -> None:
        self.routes: dict[str, TopicRoute] = {}
        self.listed = 0
        self._shell = shell
        self._names = frozenset([name for name in wanted if not is_pattern(name)])
        self._prefixes = tuple([name[:-1] for name in wanted if is_pattern(name)])
        self.description = ", ".join(wanted)
        self._left_out = 0
        self._group = group
        self._skipped: set[str] = set()

    async def refresh(self) -> None:
        """List the cluster's topics again. Raises CorgiError.

        A node may answer from an old state, so a selected topic is given up only once its deletion is confirmed.
        """
        listing = await ask_for(self._shell, Metadata(None), MetadataReply)
        self._shell.core.routing.check_level(listing.level)
        topics = {info.name: info for info in listing.topics if not info.error}
        if absent := tuple([name for name in self.routes if name not in topics]):
            for info in (await ask_for(self._shell, Metadata(absent, confirm=True), MetadataReply)).topics:
                if info.error != _UNKNOWN_TOPIC:
                    topics[info.name] = self.routes[info.name].info
        self.listed = len(topics)
        known = self._shell.core.routing.topics
        selected = self._within_limit(self._matching(topics.values()))
        for info in selected:
            if info.name not in known or known[info.name].topic < info.topic:
                self._shell.core.topic_updated(info)
        self.routes = {info.name: known[info.name] for info in selected if info.name in known}
        if self._group is not None:
            self._log_skipped(topics.keys(), self._group)

    def _log_skipped(self, names: Iterable[str], group: str) -> None:
        """Log once each topic that is named like a dead-letter or retry topic, since it may be an ordinary one."""
        skipped = {name for name in names if name.startswith(self._prefixes) and part_names.holds_letters(name)}
        new = skipped - self._skipped - self._names
        self._skipped = skipped
        if not new:
            return
        for topic in self.routes:
            new -= {part_names.dead_topic(topic, group), part_names.retry_topic(topic, group)}
        for name in sorted(new):
            logger.warning(
                "%s skips %r, which is named like a dead-letter or retry topic; to consume it, add its full name",
                self.description, name,
            )  # fmt: skip

    def _matching(self, topics: Iterable[TopicInfo]) -> list[TopicInfo]:
        topics = list(topics)
        targets = {info.config.get(setting) for info in topics for setting in ("ended_topic", "redrive_topic")}
        return [
            info
            for info in topics
            if info.name in self._names
            or (info.name.startswith(self._prefixes) and info.name not in targets and not _is_auxiliary(info))
        ]

    def _within_limit(self, topics: list[TopicInfo]) -> list[TopicInfo]:
        """Keep the oldest topics, so that a new one cannot displace or stop them."""
        topics.sort(key=attrgetter("topic"))
        left_out = topics[FOLLOWED_MAX:]
        if len(left_out) > self._left_out:
            logger.error(
                "%s matches %d topics, but a consumer follows at most %d; %r and newer ones are not consumed, so "
                "divide them among consumers with longer prefixes",
                self.description, len(topics), FOLLOWED_MAX, left_out[0].name,
            )  # fmt: skip
        self._left_out = len(left_out)
        return topics[:FOLLOWED_MAX]


def _is_auxiliary(info: TopicInfo) -> bool:
    """Return whether Corgi keeps its own records in a topic: retries, dead letters, results or end notices."""
    return (
        info.name in RESERVED_NAMES
        or part_names.holds_letters(info.name)
        or bool(job_results.source_of(info.name, info.config))
        or end_notices.SOURCE_LABEL in info.config
    )
