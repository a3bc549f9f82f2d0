"""The matrix of controls: what each does to a task in each state. The guide's tables are generated from it.

After a change, run ``python tests/contract/contract_controls.py`` to update the guide.
"""

from enum import Enum
from pathlib import Path
from typing import NamedTuple

GUIDE = Path(__file__).parents[2] / "docs/guides/steering-jobs.md"
BEGIN = "<!-- generated from tests/contract/contract_controls.py -->\n"
END = "<!-- end of the generated tables -->\n"


class State(Enum):
    READY = "waits in its queue"
    PREFETCHED = "is prefetched"
    DELAYED = "is delayed"
    RETRYING = "waits for a retry"
    RUNNING = "runs, and then succeeds"
    FAILING = "runs, and then asks for a retry"
    FINISHED = "has finished"


class Control(Enum):
    CANCEL = "Cancel"
    RUN_NOW = "Run now"
    PURGE = "Purge"
    EXPIRE = "`queue_age_ms` passes"


class Effect(Enum):
    NONE = "No effect"
    ENDS = "**Ends**"
    NOT_RETRIED = "Runs to its end, and then **ends**"
    FINISHES = "Runs to its end, and keeps its result"
    STARTS = "Starts"
    REFUSED = "Fails with `job-over`"


class Framework(NamedTuple):
    """`ended` has the words in its report of a task that has ended, and `absent` the states that it does not have."""

    title: str
    ended: tuple[str, ...]
    description: str
    absent: tuple[State, ...] = ()


LISTED_AS = {
    State.READY: "ready",
    State.PREFETCHED: "ready",
    State.DELAYED: "delayed",
    State.RETRYING: "delayed",
    State.RUNNING: "running",
    State.FAILING: "running",
    State.FINISHED: None,
}
_ROWS = {
    State.READY: (Effect.ENDS, Effect.NONE, Effect.ENDS, Effect.ENDS),
    State.PREFETCHED: (Effect.ENDS, Effect.NONE, Effect.ENDS, Effect.NONE),
    State.DELAYED: (Effect.ENDS, Effect.STARTS, Effect.ENDS, Effect.NONE),
    State.RETRYING: (Effect.ENDS, Effect.STARTS, Effect.ENDS, Effect.NONE),
    State.RUNNING: (Effect.FINISHES, Effect.NONE, Effect.NONE, Effect.NONE),
    State.FAILING: (Effect.NOT_RETRIED, Effect.NONE, Effect.NONE, Effect.NONE),
    State.FINISHED: (Effect.REFUSED, Effect.REFUSED, Effect.NONE, Effect.NONE),
}
EFFECTS = {
    (state, control): effect for state, row in _ROWS.items() for control, effect in zip(Control, row, strict=True)
}
REASONS = {Control.CANCEL: "cancelled", Control.PURGE: "purged", Control.EXPIRE: "expired"}
FRAMEWORKS = {
    "celery": Framework("Celery", ("REVOKED", "TaskRevokedError"), "The state is `{}`, and `get()` raises `{}`."),
    "django": Framework(
        "Django", ("FAILED", "TaskEndedError"),
        "The status is `{}`, and the last error is a `{}`. Django has no retries or prefetching.",
        (State.PREFETCHED, State.RETRYING, State.FAILING),
    ),
    "dramatiq": Framework("Dramatiq", ("ResultFailure", "TaskEndedError"), "`get_result()` raises `{}` for a `{}`."),
    "taskiq": Framework("Taskiq", ("is_err", "TaskEndedError"), "The result has `{}`, and its `error` is a `{}`."),
}  # fmt: skip


def tables() -> str:
    """Return the guide's tables."""
    effects = [["A task that", "Listed as", *[control.value for control in Control]]]
    for state, row in _ROWS.items():
        listed = f"`{LISTED_AS[state]}`" if LISTED_AS[state] else "Not listed"
        effects.append([state.value, listed, *[effect.value for effect in row]])
    reports = [["Framework", "A task that has **ended**"]]
    reports += [[framework.title, framework.description.format(*framework.ended)] for framework in FRAMEWORKS.values()]
    return f"\n{_table(effects)}\n{_table(reports)}\n"


def current_guide() -> str:
    """Return the guide with up-to-date tables."""
    before, rest = GUIDE.read_text().split(BEGIN)
    _, after = rest.split(END)
    return before + BEGIN + tables() + END + after


def _table(rows: list[list[str]]) -> str:
    head, *body = [f"| {' | '.join(row)} |\n" for row in rows]
    return head + "|---" * len(rows[0]) + "|\n" + "".join(body)


if __name__ == "__main__":
    GUIDE.write_text(current_guide())
