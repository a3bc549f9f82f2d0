"""The options that every client command shares: the profile, TLS and credentials.

They are removed from the command line before a command parses it, so each command's help lists only its own options.
This module is imported by ``corgi --help``, and must stay cheap to import.
"""

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from contextvars import ContextVar

lazy from cyclopts import App

from corgi.base.errors import CorgiError
from corgi.client.transport.command_options import FLAGS, HELP, SWITCH, take_options

__all__ = ["FLAGS", "GIVEN", "HELP", "taken", "word_count"]

GIVEN: ContextVar[Mapping[str, str]] = ContextVar("connection options", default=frozendict())


@contextlib.contextmanager
def taken(app: App, words: list[str], early: Sequence[str]) -> Iterator[list[str]]:
    """Set GIVEN to the connection options, and yield the remaining words.

    ``early`` holds the options that preceded the command. After the command, its own option of the same name wins.
    Raises CorgiError "invalid-argument".
    """
    given: dict[str, str] = {}
    if early or any(word.partition("=")[0] in FLAGS for word in words):
        own = _own_options(app, words)
        if "--cluster" in own:
            take_options(early, set(FLAGS), given)
            words = take_options(words, FLAGS.keys() - own, given)
        elif early:
            raise CorgiError("invalid-argument", f"this command has no option {early[0].partition('=')[0]}")
    token = GIVEN.set(given)
    try:
        yield words
    finally:
        GIVEN.reset(token)


def word_count(word: str) -> int:
    """Return how many words an option and its value take."""
    return 1 if "=" in word or word == SWITCH else 2


def _own_options(app: App, words: list[str]) -> set[str]:
    command = app.parse_commands(words)[1][-1]
    if command.default_command is None:
        return set()
    return {name for argument in command.assemble_argument_collection() for name in argument.names}
