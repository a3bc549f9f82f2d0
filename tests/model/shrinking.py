"""Reducing a failed program to a few steps, and printing it as a test."""

import re
import traceback
from dataclasses import replace

import msgspec

from model.steps import Step

REPLAYS_MAX = 120
TRANSCRIPT_LINES = 400


def shrink(run, replays_max=REPLAYS_MAX):
    """Return the run of a smaller program that breaks the same rule."""
    return _Shrinker(run, replays_max).shrink()


def as_test(run):
    """Return the source of a test that repeats a run, with its imports."""
    program = run.executed
    kinds = {type(run)} | {type(part) for step in program.steps for part in (step, *step.parts())}
    imports = sorted(f"from {kind.__module__} import {kind.__name__}" for kind in kinds)
    arguments = [*map(repr, program.steps), f"seed={program.seed}"]
    if program.features:
        arguments.append(f"features={sorted(program.features)}")
    if program.partitions > 1:
        arguments.append(f"partitions={program.partitions}")
    if run.site.name:
        imports = sorted([*imports, "from model.real.sites import SITES"])
        arguments.append(f"make_site=SITES[{run.site.name!r}]")
    name = re.sub(r"\W+", "_", run.failure.rule.lower()).strip("_")
    call = [f"    {type(run).__name__}.check(", *[f"        {argument}," for argument in arguments], "    )"]
    return "\n".join([*imports, "", "", f"def test_{name}():", *call, ""])


def describe(run):
    """Return the end of a failed run's transcript, its mismatch, and its test."""
    cause = run.failure.__cause__
    stack = traceback.format_tb(cause.__traceback__, limit=-3) if cause else []
    return "\n".join([*run.transcript[-TRANSCRIPT_LINES:], *stack, f"=> {run.failure}", "", as_test(run)])


class _Shrinker:
    def __init__(self, run, replays_max):
        self._best = run
        self._replays_left = replays_max

    def shrink(self):
        self._try(features=self._best.program.features - {"three_nodes", "small_limits", "chunks", "objects"})
        self._remove_steps(len(self._best.taken) // 2)
        self._try(partitions=1)
        self._simplify_steps()
        self._remove_steps(1)
        for feature in sorted(self._best.program.features):
            self._try(features=self._best.program.features - {feature})
        return self._best

    def _remove_steps(self, size):
        while size:
            end = len(self._best.taken) - (size > 1)  # the last step is usually needed
            while end > 0:
                steps = self._best.taken
                start = max(end - size, 0)
                self._try(steps=(*steps[:start], *steps[end:]))
                end = min(start, len(self._best.taken))
            size //= 2

    def _simplify_steps(self):
        index = 0
        while index < len(steps := self._best.taken):
            programs = [(*steps[:index], *simpler, *steps[index + 1 :]) for simpler in _simpler(steps[index])]
            if not any(self._try(steps=program) for program in programs):
                index += 1

    def _try(self, **changes):
        program = replace(self._best.executed, **changes)
        if not self._replays_left or program == self._best.executed:
            return False
        self._replays_left -= 1
        run = self._best.replay(program, type(self._best.site))
        if not run.failure or run.failure.rule != self._best.failure.rule:
            return False
        self._best = run
        return True


def _simpler(step: Step):
    """Yield replacements for a step: its parts in sequence, and the step with one option less."""
    if len(step.parts()) > 1:
        yield step.parts()
    for field in msgspec.structs.fields(step):
        if not field.required and getattr(step, field.name) != field.default:
            yield (msgspec.structs.replace(step, **{field.name: field.default}),)
