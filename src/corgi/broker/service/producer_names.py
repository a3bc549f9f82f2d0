"""Notes in the log under which name people know a producer, once for each producer id and epoch.

Nobody waits for it: a name holds up no message, and one whose producer's name was lost is as good as any.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from corgi.base import levels
from corgi.base.ids import EVENTS, GroupId
from corgi.broker.service.answers import Kind
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.questions import Questions
from corgi.state.outcomes import Outcome
from corgi.state.producer_names import encode_name

GROUP = GroupId(0)
PATIENCE_S = 30.0
FIND_S = 1.0


def _name(group: PaxosGroup, producer: tuple[int, int]) -> Iterator[str]:
    yield group.machine.producer_names.find(*producer)


PRODUCER_NAME = Kind(13, tuple[int, int], str, _name)  # by id and epoch


class NameNotes:
    """Writes names down, and finds them."""

    __slots__ = ("_host", "_questions")

    def __init__(self, host: ServiceHost, questions: Questions) -> None:
        self._questions = questions
        self._host = host

    def note(self, producer_id: int, epoch: int, name: str) -> None:
        """This producer begins; an empty name tells nothing."""
        if name and self._host.meta.level >= levels.PRODUCER_NAMES:
            batch = encode_name(producer_id, epoch, name, self._host.wall_ms())
            self._host.append(GROUP, EVENTS, int(GROUP), memoryview(batch), self, timeout_s=PATIENCE_S)

    def find(self, producer_id: int, epoch: int, then: Callable[[str], None]) -> None:
        """Tell the name; empty if it is not known."""
        self._questions.ask_one(
            PRODUCER_NAME, GROUP, (producer_id, epoch), FIND_S, lambda _, name: then(name or ""), current=False
        )

    def appended(self, outcome: Outcome, at: int) -> None:
        """What became of a note."""
        if outcome.error or outcome.appends[at].error:
            self._host.count("producer_names_lost")
