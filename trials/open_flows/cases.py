"""Submits and finishes the flows of `permits`. Usage: cases.py submit|finish|states."""

import collections
import itertools
import os
import sys
import time

from permits import FLOWS
from traffic import entries, note


def submit() -> None:
    """Open one flow a second, and let every other one continue twenty seconds later."""
    soon = collections.deque()
    for number, kind in enumerate(itertools.cycle(FLOWS)):
        case = f"{kind}-{os.getpid()}-{number}"
        job = FLOWS[kind].sync.submit(case, key=case)
        note("case", case, job.id)
        if number % 2:
            soon.append((case, job))
        if len(soon) > 10:
            case, job = soon.popleft()
            note("go", case, job.send("go", case))
        time.sleep(1)


def handles() -> dict:
    return {case: FLOWS[case.split("-")[0]].sync.job(job) for case, job, *_ in entries("case")}


def finish() -> None:
    sent = {case for case, *_ in entries("go")}
    for case, job in handles().items():
        if case not in sent:
            note("go", case, job.send("go", case))


def states() -> None:
    found = collections.Counter((case.split("-")[0], str(job.status().state)) for case, job in handles().items())
    print(sorted(found.items()))


if __name__ == "__main__":
    {"submit": submit, "finish": finish, "states": states}[sys.argv[1]]()
