"""The limit on the work of one event, which fails a step that never ends.

Counting lines is slow, so it begins only when an event has used TICK_S of CPU time, which ordinary ones never do. The
verdict then depends on the lines that the event executes, and not on the speed of the machine.
"""

import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from corgi.lab.sim.world import World

TICK_S = 0.5
LINES_MAX = 5_000_000
STACK_FRAMES = 12


class EndlessStep(BaseException):
    """Unwinds an event that has exceeded the limit. No scope contains it."""


@contextmanager
def limiting_steps(world: World, report: Callable[[str], None]) -> Iterator[None]:
    """Interrupt an event that does not end, after passing its stack to ``report``. Only the main thread can do so."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    limit = _StepLimit(world, report)
    previous = signal.signal(signal.SIGVTALRM, limit.tick)
    signal.setitimer(signal.ITIMER_VIRTUAL, TICK_S, TICK_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, previous)
        limit.stop_counting()


class _StepLimit:
    def __init__(self, world: World, report: Callable[[str], None]) -> None:
        self._world = world
        self._report = report
        self._event = -1  # the number of the event at the previous tick
        self._lines = 0
        self._is_counting = False
        self._other_tracer = sys.gettrace()  # that of a debugger, or of a coverage run

    def tick(self, _signal: int, frame: FrameType | None) -> None:
        event_before = self._event
        self._event = self._world.events
        if self._event != event_before:
            self.stop_counting()
        elif not self._is_counting and (frames := _frames_of_event(frame)):
            self._is_counting = True
            self._lines = 0
            for running in frames:
                running.f_trace = self._count
            sys.settrace(self._count)

    def stop_counting(self) -> None:
        if self._is_counting:
            self._is_counting = False
            sys.settrace(self._other_tracer)

    def _count(self, frame: FrameType, kind: str, _argument: object) -> Any:
        if not self._is_counting or self._world.events != self._event:
            return None
        self._lines += kind == "line"
        if self._lines <= LINES_MAX:
            return self._count
        self.stop_counting()
        if not _frames_of_event(frame):  # the event has ended, and no other has followed it
            return None
        stack = "".join(traceback.format_stack(frame, STACK_FRAMES))
        self._report(f"one step has executed more than {LINES_MAX} lines, and is in:\n{stack}")
        raise EndlessStep


def _frames_of_event(frame: FrameType | None) -> list[FrameType]:
    """Return the frames of the running event, or none between two events."""
    frames: list[FrameType] = []
    while frame is not None:
        if frame.f_code is World.run.__code__:
            return frames
        frames.append(frame)
        frame = frame.f_back
    return []
