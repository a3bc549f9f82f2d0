"""The names of a queue's parts. No other module spells or parses them; ``queue_parts`` has their roles (ADR 88).

Invariant: every pair of topic and consumer group has a legal dead-letter topic name.
"""

import re
from collections.abc import Container, Iterable, Iterator
from hashlib import sha256
from itertools import product

from corgi.base.limits import TOPIC_NAME_MAX

# The topic setting with the consumer group of a hashed name. It is trusted only if it reproduces the hash.
GROUP_LABEL = "label.letters_group"

_RESULTS = ".results"
_BATCHES = ".batches"
_STEPS = ".steps"
_BOOKKEEPER = ".replay"
_TOPIC_PREFIX_CHARACTERS = 160
_GROUP_SLUG_CHARACTERS = 48
_DIGEST_CHARACTERS = 32
_GUESSED_DOTS_MAX = 5
_GROUP_NAME_MAX = 249
_LEGAL_NAME = re.compile(rf"[A-Za-z0-9._-]{{1,{TOPIC_NAME_MAX}}}")
_NOT_IN_SLUG = re.compile(r"[^A-Za-z0-9_-]")
_PLAIN_INFIX = re.compile(r"\.(dead|retry)(?=\.)")
_HASHED = re.compile(rf"(.+)\.(dead|retry)-([^.]*)-[0-9a-f]{{{_DIGEST_CHARACTERS}}}")
_ANY_INFIX = re.compile(r"\.(dead|retry)[.-]")

assert _TOPIC_PREFIX_CHARACTERS + len(".retry--") + _GROUP_SLUG_CHARACTERS + _DIGEST_CHARACTERS <= TOPIC_NAME_MAX


# -- results and batches ----------------------------------------------------------------------------------------------


def results_name(topic: str) -> str:
    """Return the name of the topic that has the results of a topic's jobs."""
    return topic + _RESULTS


def batches_name(topic: str) -> str:
    """Return the name of the topic that has the batches of a topic's jobs."""
    return topic + _BATCHES


def steps_name(topic: str) -> str:
    """Return the name of the topic that has the steps of a topic's jobs."""
    return topic + _STEPS


def is_steps_name(name: str) -> bool:
    return name.endswith(_STEPS)


def source_of_steps(name: str) -> str:
    """Reverse ``steps_name``. Any other name is returned unchanged."""
    return name.removesuffix(_STEPS)


def is_results_name(name: str) -> bool:
    return name.endswith(_RESULTS)


def is_batches_name(name: str) -> bool:
    return name.endswith(_BATCHES)


def source_of_results(name: str) -> str:
    """Reverse ``results_name``. Any other name is returned unchanged."""
    return name.removesuffix(_RESULTS)


def source_of_batches(name: str) -> str:
    """Reverse ``batches_name``. Any other name is returned unchanged."""
    return name.removesuffix(_BATCHES)


# -- end notices ------------------------------------------------------------------------------------------------------


def default_ended_topic(topic: str) -> str:
    """Return the usual topic for the end notices of ``PREFIX.QUEUE``: ``PREFIX-ended.QUEUE``."""
    name = topic.replace(".", "-ended.", 1) if "." in topic else f"{topic}-ended"
    if len(name) <= TOPIC_NAME_MAX:
        return name
    digest = sha256(topic.encode()).hexdigest()[:_DIGEST_CHARACTERS]
    return name[: TOPIC_NAME_MAX - _DIGEST_CHARACTERS] + digest


# -- bookkeepers ------------------------------------------------------------------------------------------------------


def bookkeeper(group: str) -> str:
    """Return the consumer group whose committed offsets record which of a group's dead letters are resolved."""
    name = f"{group}{_BOOKKEEPER}"
    if len(name) <= _GROUP_NAME_MAX:
        return name
    return f"{group[:200]}-{sha256(group.encode()).hexdigest()[:32]}{_BOOKKEEPER}"


def continues_bookkeeping(group: str, topic: str, slice_: int) -> bool:
    """Return whether a cursor only has further ranges of a bookkeeper's first one, and so is no position of its own."""
    return slice_ > 0 and is_bookkeeper(group) and holds_letters(topic)


def is_bookkeeper(group: str) -> bool:
    return group.endswith(_BOOKKEEPER)


def tracked_group(name: str) -> str:
    """Reverse ``bookkeeper``, unless that has shortened the consumer group. Any other name is returned unchanged."""
    return name.removesuffix(_BOOKKEEPER)


# -- dead letters and retries -----------------------------------------------------------------------------------------


def dead_topic(topic: str, group: str) -> str:
    """Return the name of a consumer group's dead-letter topic.

    The name is ``TOPIC.dead.GROUP`` if that is a legal topic name, and ``TOPIC.dead-GROUP-HASH`` otherwise, with both
    parts shortened and illegal characters replaced.
    """
    return _derived_name(topic, "dead", group)


def retry_topic(topic: str, group: str) -> str:
    """Return the name of a consumer group's retry topic, built in the same way as ``dead_topic``."""
    return _derived_name(topic, "retry", group)


def name_prefix(topic: str) -> str:
    """Return the text with which the names of all dead-letter and retry topics of a topic start."""
    return _ANY_INFIX.split(f"{topic[:_TOPIC_PREFIX_CHARACTERS]}.", 1)[0].removesuffix(".")


def holds_letters(name: str) -> bool:
    """Return whether ``name`` has the form of a dead-letter or retry topic."""
    return _ANY_INFIX.search(name) is not None


def owners_of(name: str, topics: Iterable[str], groups: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield the pairs of topic and consumer group whose dead-letter or retry topic has this name.

    A hashed name does not always spell them out, so the given ``topics`` and ``groups`` are tried too.
    """
    for infix in _PLAIN_INFIX.finditer(name):
        yield name[: infix.start()], name[infix.end() + 1 :]
    hashed = _HASHED.fullmatch(name)
    if hashed is not None:
        prefix, kind, slug = hashed.groups()
        alike = [group for group in groups if _NOT_IN_SLUG.sub("_", group[:_GROUP_SLUG_CHARACTERS]) == slug]
        for topic in {prefix, *[topic for topic in topics if topic.startswith(prefix)]}:
            yield from [(topic, group) for group in {slug, *alike} if _derived_name(topic, kind, group) == name]


def hashed_source(name: str) -> str:
    """Return the start of a hashed name, which is its source unless that was shortened, or "" for another name."""
    hashed = _HASHED.fullmatch(name)
    return "" if hashed is None else hashed[1]


def group_label(name: str, group: str) -> dict[str, str]:
    """Return the setting that names the consumer group of its retry or dead-letter topic, unless the name does."""
    hashed = _HASHED.fullmatch(name)
    return {} if hashed is None or hashed[3] == group or _PLAIN_INFIX.search(name) else {GROUP_LABEL: group}


def source_for_group(name: str, group: str, topics: Iterable[str]) -> str:
    """Return the topic for which a hashed name belongs to this consumer group, or "" if it does not belong to it.

    ``topics`` are searched only if the name may have shortened the topic.
    """
    hashed = _HASHED.fullmatch(name)
    if hashed is None:
        return ""
    prefix, kind, _ = hashed.groups()
    longer = [one for one in topics if one.startswith(prefix)] if len(prefix) == _TOPIC_PREFIX_CHARACTERS else []
    return next((topic for topic in (prefix, *longer) if _derived_name(topic, kind, group) == name), "")


def likely_groups(name: str, prefixes: Iterable[str]) -> Iterator[str]:
    """Yield consumer groups that start with one of the prefixes, and that a hashed name may stand for.

    The name has "_" for each dot of the group, so both are tried. A group that the name has shortened is not found.
    """
    hashed = _HASHED.fullmatch(name)
    if hashed is None:
        return
    slug = hashed[3]
    for prefix in prefixes:
        if slug.startswith(_NOT_IN_SLUG.sub("_", prefix)):
            first, *others = slug[len(prefix) :].split("_", _GUESSED_DOTS_MAX)
            for separators in product("._", repeat=len(others)):
                yield prefix + first + "".join(map(str.__add__, separators, others, strict=False))


def source_of_letters(name: str, topics: Container[str]) -> str | None:
    """Return the topic whose letters a new topic ``name`` would hold: the longest of ``topics`` that fits the name.

    The result is "" if none fits. It is None for a name that is not of the form ``TOPIC.dead.GROUP`` or
    ``TOPIC.retry.GROUP``; a hashed name can belong to only one topic anyway.
    """
    sources = [name[: infix.start()] for infix in _PLAIN_INFIX.finditer(name)]
    return next((one for one in reversed(sources) if one in topics), "") if sources else None


def letter_stems(name: str) -> Iterator[tuple[str, bool]]:
    """Yield each way to read the name of a letter topic: one of its source's ``stems``, and whether it has retries."""
    for infix in _PLAIN_INFIX.finditer(name):
        yield name[: infix.start()], infix[1] == "retry"
    if (hashed := _HASHED.fullmatch(name)) is not None:
        yield hashed[1], hashed[2] == "retry"


def stems(topic: str) -> set[str]:
    """Return how a topic is spelled in the plain and in the hashed names of its dead-letter and retry topics."""
    return {topic, hashed_source(_hashed_name(topic, "dead", ""))}


def _derived_name(topic: str, kind: str, group: str) -> str:
    plain = f"{topic}.{kind}.{group}"
    return plain if _LEGAL_NAME.fullmatch(plain) else _hashed_name(topic, kind, group)


def _hashed_name(topic: str, kind: str, group: str) -> str:
    digest = sha256(f"{topic}/{group}".encode(errors="surrogatepass")).hexdigest()[:_DIGEST_CHARACTERS]
    slug = _NOT_IN_SLUG.sub("_", group[:_GROUP_SLUG_CHARACTERS])
    # Every plain name contains ".dead." or ".retry.". Hashed names never do, so the two forms cannot collide.
    return _PLAIN_INFIX.sub(r"_\1", f"{topic[:_TOPIC_PREFIX_CHARACTERS]}.{kind}-{slug}-{digest}")
