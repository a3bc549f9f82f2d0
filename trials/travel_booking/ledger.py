"""An append-only record of effects, shared by all processes."""

import json
import os
import time
from pathlib import Path

FOLDER = Path(os.environ["TRAVEL_FOLDER"])


def note(event: str, subject: object, detail: object = None) -> None:
    with (FOLDER / "ledger").open("a") as file:
        file.write(json.dumps([event, subject, detail, time.time()]) + "\n")


def entries() -> list[list]:
    return [json.loads(line) for line in (FOLDER / "ledger").read_text().splitlines()]
