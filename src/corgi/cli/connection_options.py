"""The options that every client command shares: the profile, TLS and credentials.

They are removed from the command line before a command parses it, so each command's help lists only its own options.
This module is imported by ``corgi --help``, and must stay cheap to import.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from contextvars import ContextVar
from types import MappingProxyType
from typing import TYPE_CHECKING

from corgi.base.errors import CorgiError

if TYPE_CHECKING:
    from cyclopts import App

SWITCH = "--tls"  # the only option without a value
FLAGS = {
    "--profile": "profile",
    SWITCH: "tls",
    "--tls-ca": "ca",
    "--tls-cert": "cert",
    "--tls-key": "key",
    "--tls-server-name": "server_name",
    "--user": "user",
    "--password": "password",
    "--token": "token",
}
HELP = """\
  --cluster HOST:PORT,…    CORGI_CLUSTER       addresses, a URL or a profile name
  --profile NAME|PATH      CORGI_PROFILE       a table in clusters.toml, or a profile file
  --tls                    CORGI_TLS           use TLS; implied by the next four
  --tls-ca FILE            CORGI_CA_FILE       the CAs to trust
  --tls-cert FILE          CORGI_CERT_FILE     a client certificate
  --tls-key FILE           CORGI_KEY_FILE      its private key
  --tls-server-name NAME   CORGI_SERVER_NAME   the name in the nodes' certificates
  --user NAME              CORGI_USER          log in with a password
  --password TEXT          CORGI_PASSWORD      prefer the variable: other users can see arguments
  --token TEXT             CORGI_TOKEN         log in with a token"""

GIVEN: ContextVar[Mapping[str, str]] = ContextVar("connection options", default=MappingProxyType({}))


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
            _take(early, set(FLAGS), given)
            words = _take(words, FLAGS.keys() - own, given)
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


def _take(words: Sequence[str], flags: set[str], given: dict[str, str]) -> list[str]:
    rest: list[str] = []
    remaining = iter(words)
    for word in remaining:
        flag, equals, value = word.partition("=")
        if word == "--":
            return [*rest, word, *remaining]
        if flag not in flags:
            rest.append(word)
            continue
        if not equals:
            value = "true" if flag == SWITCH else next(remaining, "")
        if flag == SWITCH and value not in ("true", "false"):
            raise CorgiError("invalid-argument", f"{SWITCH} takes true, false or no value")
        if not value or (not equals and value.startswith("--")):
            raise CorgiError("invalid-argument", f"{flag} needs a value")
        given[FLAGS[flag]] = value
    return rest
