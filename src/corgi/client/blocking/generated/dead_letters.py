"""Generated from ``corgi.client.admin.dead_letters``. Do not edit; run ``make docs ARGS=--write``."""

from collections.abc import Iterator

from corgi.client.admin.dead_letters import Backlog, DeadLetter, Resolution, Selection
from corgi.client.admin.dead_letters import DeadLetters as AsyncDeadLetters
from corgi.client.blocking import limits
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.pages import Page


class DeadLetters:
    """The synchronous form of `DeadLetters`."""

    def __init__(self, thread: LoopThread, letters: AsyncDeadLetters) -> None:
        self._thread = thread
        self._letters = letters

    @property
    def resolved(self) -> int:
        """How many letters the operations of this object have resolved so far. It shows their progress."""
        return self._letters.resolved

    def unresolved(self) -> Iterator[DeadLetter]:
        """Yield the letters that have not been replayed, retried or dropped."""
        return self._thread.iterate(self._letters.unresolved(), 100)

    def page(self, *, after: str | None = None, limit: int = 100) -> Page[DeadLetter]:
        """Return a page of `unresolved`, with up to `limit` letters and about 4 MiB.

        Args:
            after: The `next` of the previous page, or the `id` of a letter.
            limit: The maximum number of letters, up to 10,000.
        """
        return self._thread.call(lambda: self._letters.page(after=after, limit=limit))

    def backlog(self) -> list[Backlog]:
        """Return the offsets of the unresolved letters in each partition, without reading the letters."""
        return self._thread.call(self._letters.backlog)

    def drop(self, select: Selection | None = None) -> Resolution:
        """Resolve letters without handling them."""
        return self._thread.call(lambda: self._letters.drop(select), limits.evaluating(select, limits.REQUESTS))

    def replay(self, select: Selection | None = None, *, unverified: bool = False) -> Resolution:
        """Publish each letter to its topic again. Letters that the topic does not accept remain.

        For a letter that is `unverified`, the original message is published. If that is gone, the letter remains.

        Args:
            select: Returns whether to replay a letter.
            unverified: If the original is gone, trust the letter and publish its content.
        """
        return self._thread.call(
            lambda: self._letters.replay(select, unverified=unverified), limits.evaluating(select, limits.REQUESTS)
        )

    def retry(self, select: Selection | None = None) -> Resolution:
        """Have only this group handle the original messages again. Letters that it would not receive remain.

        On a plain topic, the group receives copies from its retry topic, `TOPIC.retry.GROUP`.
        """
        return self._thread.call(lambda: self._letters.retry(select), limits.evaluating(select, limits.REQUESTS))
