"""Warnings about topic settings that are accepted, but cannot have their stated effect."""

import logging
from collections.abc import Mapping

from corgi.base.limits import LARGE_BATCH_BYTES_MAX
from corgi.base.topics.topic_settings import ParsedSettings, within_batch_limit

logger = logging.getLogger("corgi.client")
_BEFORE_START = "queue_dead_letters_before_start"


def warn_of_unused_settings(topic: str, config: Mapping[str, str], stated: Mapping[str, str | None]) -> None:
    """Log a warning if a call has ``stated`` too high a batch size, or a useless setting for dead letters."""
    if within_batch_limit(stated) != stated:
        logger.warning("the topic %r has max_batch_bytes=%d, which is Corgi's limit", topic, LARGE_BATCH_BYTES_MAX)
    if "queue_dead_letters" not in stated and _BEFORE_START not in stated:
        return
    settings = ParsedSettings.of(config)
    if settings.queue_dead_letters and not settings.queues:
        logger.warning("queue_dead_letters has no effect on the topic %r, which was created without queues", topic)
    elif settings.queue_dead_letters_before_start and not settings.protected_groups:
        needs = "queue_dead_letters, and results or cleanup_groups"
        logger.warning("%s has no effect on the topic %r; it needs %s", _BEFORE_START, topic, needs)
