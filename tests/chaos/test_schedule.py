"""The fault schedule: it is determined by its seed, and includes every kind of fault."""

import re
from itertools import islice
from pathlib import Path

from corgi.lab.chaos.conductor import ALL_KINDS
from corgi.lab.chaos.faults import KINDS
from corgi.lab.chaos.schedule import turns

EVERY = list(KINDS.values())


def test_same_seed_gives_the_same_schedule() -> None:
    first, second, other = (list(islice(turns(EVERY, 3, seed), 50)) for seed in (7, 7, 8))
    assert first == second
    assert first != other


def test_every_fault_kind_occurs_before_any_repeats() -> None:
    drawn = [turn.kinds[0].name for turn in islice(turns(EVERY, 3, 1), 2 * len(EVERY))]
    assert set(drawn[: len(EVERY)]) == set(drawn[len(EVERY) :]) == set(KINDS)


def test_disk_losses_never_overlap_but_other_faults_may() -> None:
    every = list(islice(turns(EVERY, 5, 3), 200))
    assert all(
        [kind.part for kind in turn.kinds] in (["process"], ["links"], ["disk"], ["replicas"], ["process", "links"])
        for turn in every
    )
    assert all(0 <= place < 5 for turn in every for place in turn.places)


def test_the_document_lists_every_kind() -> None:
    text = (Path(__file__).resolve().parents[2] / "docs/internals/chaos.md").read_text(encoding="utf-8")
    assert re.findall(r"^\| `([a-z-]+)`", text, re.MULTILINE) == list(ALL_KINDS)
