"""The topic names of a framework's queues.

A queue's topic is ``PREFIX.QUEUE``, and an adapter's other topics are ``PREFIX-PURPOSE``. A prefix has no dot, so
different queues never share a topic.
"""

import re
from functools import lru_cache

from corgi import CorgiError
from corgi.integration import TOPIC_NAME_MAX

GROUP = "workers"  # the consumer group of all workers
PREFIX_MAX = 64

_PREFIX = re.compile(rf"[A-Za-z0-9][A-Za-z0-9_-]{{0,{PREFIX_MAX - 1}}}")
# Bytes that topic names cannot have, the escape sequence itself, and what would look like a dead-letter topic.
_TO_ESCAPE = re.compile(rb"[^A-Za-z0-9._-]|-(?=-)|(?<![^.])(?=(?:dead|retry)\W).")
_ESCAPED = re.compile(rb"--([0-9a-f]{2})")


def escape(name: str) -> str:
    """Return a name in the characters of topic names. Other bytes become ``--`` and two hexadecimal digits."""
    return _TO_ESCAPE.sub(lambda found: b"--%02x" % found[0][0], name.encode(errors="surrogatepass")).decode()


def unescape(text: str) -> str:
    """Reverse `escape`. Raises ValueError for an escape sequence that is not UTF-8."""
    return _ESCAPED.sub(lambda found: bytes((int(found[1], 16),)), text.encode()).decode(errors="surrogatepass")


def check_prefix(prefix: str) -> str:
    """Return the prefix of an application's topics, or raise "invalid-argument"."""
    if not _PREFIX.fullmatch(prefix):
        hint = f"use up to {PREFIX_MAX} letters, digits, hyphens and underscores, starting with a letter or digit"
        raise CorgiError("invalid-argument", f"{prefix[:100]!r} is not a valid topic prefix", hint=hint)
    return prefix


@lru_cache(maxsize=1024)
def queue_topic(prefix: str, queue: str) -> str:
    """Return the topic of a queue.

    Raises:
        CorgiError: `invalid-topic-name` if the queue's name is empty, too long or not text.
    """
    given: object = queue
    if not isinstance(given, str) or not given:
        raise CorgiError("invalid-topic-name", f"a queue name must be a non-empty string, not {given!r}")
    topic = f"{prefix}.{escape(queue[:TOPIC_NAME_MAX])}"
    if len(topic) > TOPIC_NAME_MAX:
        hint = f"use at most {TOPIC_NAME_MAX - len(prefix) - 1} characters; a special character counts as four or more"
        raise CorgiError("invalid-topic-name", f"the queue name {queue[:60]!r}... is too long", hint=hint)
    return topic


def queue_of(topic: str) -> str:
    """Return the name of the queue that a topic holds."""
    return unescape(topic.partition(".")[2])
