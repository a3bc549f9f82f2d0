"""The streaming demo: its verification rejects bad runs, and a short real run passes."""

import json
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from corgi import Receipt

pytestmark = pytest.mark.long

DEMO = Path(__file__).resolve().parents[2] / "examples" / "demo"
sys.path.insert(0, str(DEMO))

import flights as demo  # noqa: E402
from journey import Journey, read_flights  # noqa: E402 - a script's folder, not a package

FLIGHTS = [(b"N1", b"a"), (b"N2", b"b"), (b"N1", b"c")]


def good() -> Journey:
    journey = Journey(FLIGHTS, seen=list(FLIGHTS), reread=list(FLIGHTS))
    journey.places = {line: (0, offset) for offset, (_, line) in enumerate(FLIGHTS)}
    journey.receipts = {line: Receipt("flights", 0, offset, 1) for offset, (_, line) in enumerate(FLIGHTS)}
    return journey


def lose(journey: Journey) -> None:
    journey.seen.pop()


def double(journey: Journey) -> None:
    journey.seen.append(FLIGHTS[0])


def reorder(journey: Journey) -> None:
    journey.seen.reverse()


def damage(journey: Journey) -> None:
    journey.seen[1] = (b"N2", b"B")


def change_aircraft(journey: Journey) -> None:
    journey.seen[1] = (b"N1", b"b")


def lose_later(journey: Journey) -> None:
    journey.reread.pop()


def move(journey: Journey) -> None:
    journey.places[b"b"] = (1, 1)


def fail(journey: Journey) -> None:
    journey.errors = Counter(timeout=1)


def test_correct_run_has_no_problems() -> None:
    journey = good()
    journey.judge()
    assert journey.fine, journey.complaints


@pytest.mark.parametrize("spoil", [lose, double, reorder, damage, change_aircraft, lose_later, move, fail])
def test_faulty_run_is_reported(spoil: Callable[[Journey], None]) -> None:
    journey = good()
    spoil(journey)
    journey.judge()
    assert not journey.fine


def test_the_flights_are_all_there() -> None:
    flights = list(read_flights())
    assert (len(flights), len(set(flights)), len({aircraft for aircraft, _ in flights})) == (27_004, 27_004, 3_149)


def test_short_run_survives_a_killed_leader(monkeypatch, capsys) -> None:
    monkeypatch.setattr(sys, "argv", ["flights.py", "--seconds", "1", "--flights", "750", "--output", "json"])
    assert demo.main() == 0
    result = json.loads(capsys.readouterr().out)
    assert result["fine"]
    assert result["records"] == 750
    assert result["victim"] in (1, 2, 3)
    assert result["gap_during_ms"] > 0
