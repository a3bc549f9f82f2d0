"""The Kafka pages of the manual list every API with its versions, and every topic and group setting."""

import fnmatch
import re
from pathlib import Path

from tools.manual.references import kafka_topic_keys

from corgi.broker.kafka.table import APIS
from corgi.broker.kafka.topic_config import TopicKeys
from corgi.broker.kafka.topic_keys import APPLIED
from corgi.broker.service.group_settings import SETTINGS

DOCS = Path(__file__).resolve().parents[2] / "docs"
TEXT = (DOCS / "reference/kafka.md").read_text(encoding="utf-8")
SERVED, KEYS = TEXT.split("## Supported APIs")[1].split("## Topic configuration keys")


def test_every_api_is_listed_with_its_versions() -> None:
    told: dict[int, tuple[str, tuple[int, int]]] = {}
    for names, keys, versions in re.findall(r"^\| (\w[\w, ]+) \| ([\d, ]+) \| ([\d, -]+) \|", SERVED, re.MULTILINE):
        ranges = [tuple(map(int, (text + "-" + text).split("-")[:2])) for text in versions.split(", ")]
        numbers = list(map(int, keys.split(", ")))
        ranges *= len(numbers) if len(ranges) == 1 else 1
        for number, name, (lowest, highest) in zip(numbers, names.split(", "), ranges, strict=True):
            told[number] = (name, (lowest, highest))
    assert told == {key: (api.name, api.versions) for key, api in APIS.items()}


def test_every_configuration_key_is_listed() -> None:
    rows = re.findall(
        r"^\| (`.+?`) \|", KEYS.replace("<!-- generated: kafka_topic_keys -->", kafka_topic_keys()), re.MULTILINE
    )
    named = [name for row in rows for name in re.findall(r"`([^`]+)`", row)]
    known = {*APPLIED, *(entry.key for entry in TopicKeys(3).entries_for({}))}
    assert [name for name in named if not fnmatch.filter(known, name)] == []
    assert [key for key in known if not any(fnmatch.fnmatch(key, name) for name in named)] == []


def test_every_group_setting_is_listed() -> None:
    section = TEXT.split("## Group settings")[1].split("\n## ")[0]
    rows = re.findall(r"^\| (`.+?`) \|", section, re.MULTILINE)
    assert {name for row in rows for name in re.findall(r"`([^`]+)`", row)} == set(SETTINGS)
