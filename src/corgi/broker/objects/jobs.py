"""Work that waits for the object store or for the log several times, written as a generator.

A job yields a function that starts the awaited work and takes a callback. The callback's argument becomes the value of
the ``yield``, or is raised there if it is a CorgiError.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from functools import partial
from typing import Any, TypeVar

from corgi.base.errors import CorgiError
from corgi.base.objects import Listed, ObjectStore, Span

T = TypeVar("T")
Wait = Callable[[Callable[[Any], None]], None]
Job = Generator[Wait, Any, T]


class Jobs:
    """Runs jobs for as long as ``is_alive`` holds. After that, each is closed at its next step, without a result."""

    def __init__(self, later: Callable[[Callable[[], None]], None], is_alive: Callable[[], bool]) -> None:
        self._later = later
        self._is_alive = is_alive

    def start(
        self, job: Job[T], done: Callable[[T | CorgiError], None], closed: Callable[[], None] = lambda: None
    ) -> None:
        """``done`` receives the result of the job, or the CorgiError that it raised. Otherwise ``closed`` is called."""

        def resume(result: object) -> None:
            if not self._is_alive():
                job.close()
                closed()
                return
            try:
                wait = job.throw(result.copy()) if isinstance(result, CorgiError) else job.send(result)
            except StopIteration as end:
                done(end.value)
            except CorgiError as error:
                done(error.copy())
            else:
                wait(resume)

        self._later(partial(resume, None))

    def pause(self) -> Job[None]:
        """Continue in the next iteration of the event loop."""
        yield lambda resume: self._later(partial(resume, None))

    def together(self, jobs: Iterable[Job[T]]) -> Job[list[T | CorgiError]]:
        """Run jobs at the same time, and return their results in order."""
        listed = list(jobs)
        results: dict[int, T | CorgiError] = {}

        def wait(resume: Callable[[None], None]) -> None:
            def ended(number: int, result: T | CorgiError) -> None:
                results[number] = result
                if len(results) == len(listed):
                    resume(None)

            for number, job in enumerate(listed):
                lost = CorgiError("not-leader", "the job was closed")
                self.start(job, partial(ended, number), partial(ended, number, lost))

        if listed:
            yield wait
        return [results[number] for number in range(len(listed))]


class Requests:
    """An ``ObjectStore`` for jobs. Every method raises CorgiError."""

    def __init__(self, store: ObjectStore) -> None:
        self._store = store

    def put(self, name: str, content: bytes) -> Job[None]:
        yield partial(self._store.put, name, content)

    def get(self, name: str, span: Span | None = None) -> Job[bytes | None]:
        content: bytes | None = yield partial(self._store.get, name, span)
        return content

    def has(self, name: str) -> Job[bool]:
        """Return whether an object that is not empty exists."""
        return (yield from self.get(name, Span(0, 1))) is not None

    def replace(self, name: str, old: bytes | None, new: bytes) -> Job[bool]:
        replaced: bool = yield partial(self._store.replace, name, old, new)
        return replaced

    def listing(self, folder: str) -> Job[list[Listed]]:
        found: list[Listed] = yield partial(self._store.list, folder)
        return found

    def delete(self, name: str) -> Job[None]:
        yield partial(self._store.delete, name)
