"""Generate the SDK's ``TopicSettings`` from the table of topic settings. ``make docs ARGS=--write`` updates it."""

import textwrap
from pathlib import Path

import corgi
from corgi.base.topics.topic_settings import PUBLIC, Setting

PATH = Path(corgi.__file__).parent / "client" / "topics" / "generated_settings.py"
LINE_MAX = 120
TEMPLATE = '''\
"""The keyword arguments for topic settings. Generated from ``base/topics/topic_settings`` by: make docs ARGS=--write"""

from collections.abc import Sequence
from typing import TypedDict


class TopicSettings(TypedDict, total=False):
    """Topic settings. Numbers may also be given as text, and None selects the default.

    Attributes:
{descriptions}
    """

{annotations}
'''


def source() -> str:
    """Return the text of the generated module."""
    descriptions = [
        textwrap.fill(f"{key}: {description_of(row)}", LINE_MAX, initial_indent=" " * 8, subsequent_indent=" " * 12)
        for key, row in PUBLIC.items()
    ]
    annotations = [f"    {key}: {row.values.argument_type} | None" for key, row in PUBLIC.items()]
    return TEMPLATE.format(descriptions="\n".join(descriptions), annotations="\n".join(annotations))


def description_of(row: Setting) -> str:
    return f"{row.description} Fixed at creation." if row.fixed else row.description


def write() -> list[Path]:
    """Update the generated module. Return its path if it has changed."""
    text = source()
    if PATH.exists() and PATH.read_text(encoding="utf-8") == text:
        return []
    PATH.write_text(text, encoding="utf-8")
    return [PATH]
