"""Failure reports: the violation, followed by the useful parts of the transcript.

There are four short excerpts: the faults, the messages about the affected slot, each node's last events, and the last
events overall. History checks run only at the end, so their excerpts end at the time of the offending operation.
"""

import platform
from collections.abc import Iterable, Iterator

from corgi.lab.sim.checks.findings import Focus
from corgi.lab.sim.run import Result, run_seed
from corgi.lab.sim.world import Note, line

OPERATOR = ("cluster", "faults")  # the transcript sources that record faults
FAULT_LINES = 16
SLOT_LINES = 40
NODE_LINES = 6
LAST_LINES = 24
AFTER_S = 0.005  # how far the excerpts extend past the violation
VIOLATIONS = 6


def explain(result: Result, mutant: str = "") -> str:
    """Return the report of a run. A failure is run again with tracing, and its report says how to repeat it."""
    if result.ok:
        return (
            f"seed {result.seed}: ok, {result.operations} operations, {result.faults} faults, hash {result.trace_hash}"
        )
    traced = result if result.traced else run_seed(result.seed, result.options, trace=True)
    first, *others = result.violations
    parts = [f"seed {result.seed}: {first.name} at {first.time:.6f} s", f"  {first.detail}"]
    parts += [f"  also {violation.name}: {violation.detail}" for violation in others[: VIOLATIONS - 1]]
    if traced.trace_hash != result.trace_hash:
        parts.append("  simulator bug: the same seed behaved differently when it was run again")
    until = first.time + AFTER_S if first.time > 0 else float("inf")
    parts += _story([note for note in traced.notes if note[0] <= until], traced.focus)
    here = "" if traced.focus.group < 0 else f" group {traced.focus.group}: "
    stood = [text for text in traced.replicas if here in text or text.endswith(": down")]
    parts += _titled("final state of the replicas", stood)
    flags = result.options.flags() + (f" --mutant {mutant}" if mutant else "")
    parts.append(f"Python {platform.python_version()}; other versions may schedule the SDK's tasks differently")
    return "\n".join([*parts, f"repeat: corgi sim --seed {result.seed}{flags} --trace"])


def _story(notes: list[Note], focus: Focus) -> Iterator[str]:
    yield from _titled("faults and restarts", _last(FAULT_LINES, (n for n in notes if n[1] in OPERATOR)))
    if focus.group >= 0:
        subject = f"group {focus.group}" + (f" slot {focus.slot}" if focus.slot else "")
        about = (note for note in notes if _concerns(note, focus))
        yield from _titled(f"messages about {subject}", _last(SLOT_LINES, about))
    for name in sorted({note[1] for note in notes if note[1].startswith("node ")}):
        if not focus.node or name == f"node {focus.node}" or focus.group < 0:
            yield from _titled(f"last events of {name}", _last(NODE_LINES, (n for n in notes if n[1] == name)))
    yield from _titled("last events", _last(LAST_LINES, notes))


def _titled(title: str, lines: list[str]) -> list[str]:
    return [f"-- {title}", *lines] if lines else []


def _last(number: int, notes: Iterable[Note]) -> list[str]:
    return [line(note) for note in list(notes)[-number:]]


def _concerns(note: Note, focus: Focus) -> bool:
    """Return whether the note is a message of the focused Paxos group about the focused slot, or about no one slot."""
    what = note[2]
    if not isinstance(what, tuple):
        return False
    return any(
        getattr(part, "group", None) == focus.group
        and (not focus.slot or getattr(part, "slot", focus.slot) == focus.slot)
        for part in what
    )
