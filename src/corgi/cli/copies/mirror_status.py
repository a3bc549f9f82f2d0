"""The output of ``corgi mirror status`` and ``corgi mirror compare``."""

from collections.abc import Mapping, Sequence

from corgi.cli.output import print_table
from corgi.cli.terminal import one_line, plural, say
from corgi.client.admin.mirrors import MirroredTopic, consumer_groups
from corgi.mirror.comparison import Compared

NAMES_MAX = 3  # topics that are named for one warning or note


def print_status(topics: Sequence[MirroredTopic]) -> None:
    """Print the tables of topics and consumer groups, and the explanations on stderr."""
    if not topics:
        return
    columns = ["topic", "source", "state", "protected", ">partitions", ">lag", ">lag (s)", ">job lag (s)"]
    if all(topic.jobs_lag_s is None for topic in topics):
        columns.pop()
    print_table(columns, [_row(topic)[: len(columns)] for topic in topics])
    if groups := consumer_groups(topics):
        print()
        print_table(("consumer group", "state", "problem"), [(one.name, one.state, one.problem) for one in groups])
    shared: dict[str, list[str]] = {}
    for topic in topics:
        if topic.problem:
            say(one_line(f"{topic.name}: {topic.problem}"))
        for text in (*topic.warnings, *topic.notes):
            shared.setdefault(text, []).append(topic.name)
    for text, names in shared.items():
        say(one_line(f"{', '.join(names) if len(names) <= NAMES_MAX else plural(len(names), 'topic')}: {text}"))


def print_frozen(stages: Mapping[str, str]) -> None:
    """Print the topics of this cluster that a promotion elsewhere has frozen."""
    if stages:
        print_table(("topic", "stage"), list(stages.items()), title="Handed over to another cluster")
        say("if the promotion was abandoned, run: corgi mirror unfreeze")


def print_comparison(topics: Sequence[Compared]) -> None:
    """Print the offsets that only a former source has, and the explanations on stderr."""
    rows = [
        (topic.name, one.partition, one.first, one.end - 1, min(one.stored_from, one.end) - one.first)
        for topic in topics
        for one in topic.uncopied
    ]
    if rows:
        print_table(("topic", ">partition", ">first", ">last", ">deleted"), rows, title="Offsets only in the source")
    for topic in topics:
        if topic.problem:
            say(one_line(f"{topic.name}: {topic.problem}"))
        for reason in topic.may_grow:
            say(one_line(f"{topic.name} may still get messages: {reason}"))
    if open_ := [topic.name for topic in topics if not topic.frozen]:
        names = ", ".join(open_) if len(open_) <= NAMES_MAX else plural(len(open_), "topic")
        say(one_line(f"warning: the source has not frozen {names}"))
    if not rows and not any(topic.problem for topic in topics):
        say("the source has no offsets that were not copied; for its delayed messages, run there: corgi timer list")


def _row(topic: MirroredTopic) -> list[str]:
    row = [topic.name, topic.source, topic.state, "yes" if topic.protected else "no"]
    if topic.state == "missing":
        return [*row, "?", "?", "?", ""]
    jobs = "" if topic.jobs_lag_s is None else f"{topic.jobs_lag_s:.1f}"
    return [*row, str(topic.partitions), f"{topic.lag:,}", f"{topic.lag_s:.1f}", jobs]
