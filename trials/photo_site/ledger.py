"""The ledger: a file to which every process appends one line for each step that it has run."""

import os
import time
from pathlib import Path


def record(step: str, photo: object) -> None:
    with Path(os.environ["SITE_FOLDER"], "ledger").open("a") as file:
        file.write(f"{step} {photo} {time.time():.2f}\n")


def read(folder: Path) -> list[tuple[str, str, float]]:
    rows = map(str.split, (folder / "ledger").read_text().splitlines())
    return [(step, photo, float(at)) for step, photo, at in rows]
