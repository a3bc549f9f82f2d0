"""The list of a queue's parts is complete, agrees with the code, and is the only place that knows their names."""

import ast
import re
from pathlib import Path
from typing import get_args, get_type_hints

import pytest

import corgi
from corgi.base.auth.access import Access, Consumer, Kind, Operation
from corgi.base.auth.roles import expand
from corgi.base.ids import TopicId
from corgi.base.jobs import job_results
from corgi.base.topics import part_names
from corgi.base.topics.part_names import dead_topic, retry_topic
from corgi.base.topics.queue_parts import TREATMENTS, ExistingParts, PartRole, QueuePart, Treatment, parts_of_topic
from corgi.client.consume.patterns import TopicSelection
from corgi.mirror.plan import Selection
from corgi.wire.messages import TopicInfo

SOURCE = Path(corgi.__file__).parent
CONFIG = {
    "queues": "true",
    "cleanup": "settled",
    "cleanup_groups": '["polled"]',
    "results_group": "g",
    "redrive_topic": "q.failed",
    "ended_topic": "q.over",
}
PARTS = [*parts_of_topic("q", CONFIG, ["g"]), QueuePart(PartRole.BOOKKEEPER, part_names.bookkeeper("g"))]
# A suffix counts at the start of a string, or after a placeholder or a wildcard. `TOPIC.results` in prose does not.
SUFFIX = re.compile(r"(?:^|[}*+)\\]|%s)(?:\.(?:results|batches|replay|dead|retry)|-ended)(?![\w ])")


def suffixes_in(text: str) -> list[str]:
    strings = [node.value for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Constant)]
    texts = [one.decode("latin-1") if isinstance(one, bytes) else one for one in strings]
    return [one for one in texts if isinstance(one, str) and SUFFIX.search(one)]


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ('name + ".results"', 1),
        ('f"{topic}.dead.{group}"', 1),
        ('name.endswith((".replay", ".batches"))', 2),
        ('"{}.retry.{}".format(a, b)', 1),
        (r're.compile(r"(.*)\.dead\.")', 1),
        ('f"{name}-ended"', 1),
        ('"raise the retention of TOPIC.results"', 0),
        ('"transaction-ended"', 0),
    ],
)
def test_suffix_is_noticed(text: str, count: int) -> None:
    assert len(suffixes_in(text)) == count


def test_only_part_names_knows_a_suffix() -> None:
    mention = re.compile(r"""[}*+)\\s"'](?:\.(?:results|batches|replay|dead|retry)|-ended)(?![\w (])""")
    texts = {path.relative_to(SOURCE).as_posix(): path.read_text() for path in SOURCE.rglob("*.py")}
    knowing = {name for name, text in texts.items() if mention.search(text) and suffixes_in(text)}
    assert knowing == {"base/topics/part_names.py"}


@pytest.mark.parametrize("role", PartRole)
def test_every_role_has_a_treatment_and_is_listed(role: PartRole) -> None:
    for operation, choices in get_type_hints(Treatment).items():
        assert getattr(TREATMENTS[role], operation) in get_args(choices)
    assert role in {part.role for part in PARTS}


@pytest.mark.parametrize("part", PARTS, ids=lambda part: part.name)
def test_selection_follows_the_table(part: QueuePart) -> None:
    selection = Selection("q", "g").with_parts({"q": CONFIG})
    is_selected = selection.has_topic(part.name) or selection.has_offsets(part.name, dead_topic("q", "g"))
    assert is_selected == (TREATMENTS[part.role].selection == "with owner")


@pytest.mark.parametrize("part", PARTS, ids=lambda part: part.name)
def test_rights_follow_the_table(part: QueuePart) -> None:
    access = Access(
        expand("u", consume=["q"], groups=["g"]),
        derived_for=frozenset("u"),
        results_consumer=lambda _: Consumer("q", "g"),
    )
    kind = Kind.GROUP if part.role is PartRole.BOOKKEEPER else Kind.TOPIC
    assert access.may("u", Operation.READ, kind, part.name) == (TREATMENTS[part.role].rights == "derived")


def test_patterns_follow_the_table() -> None:
    topics = [part for part in PARTS if TREATMENTS[part.role].patterns != "not a topic"]
    infos = [TopicInfo(part.name, TopicId(17), (0,), {job_results.SOURCE_LABEL: "q"}) for part in topics]
    matching = TopicSelection(None, ["q*"])._matching([TopicInfo("q", TopicId(16), (0,), CONFIG), *infos])
    assert [info.name for info in matching] == ["q"]


@pytest.mark.parametrize("topic", ["q", "q" * 249, "a.dead.b"])
@pytest.mark.parametrize("group", ["g", "a:b", "a.b"])
def test_letter_topics_are_found_by_name(topic: str, group: str) -> None:
    dead = QueuePart(PartRole.DEAD_LETTERS, dead_topic(topic, group))
    retries = QueuePart(PartRole.RETRIES, retry_topic(topic, group))
    existing = ExistingParts([topic, dead.name, retries.name, "other", dead_topic("other", group)])
    assert existing.of(topic, {}) == [dead, retries]
