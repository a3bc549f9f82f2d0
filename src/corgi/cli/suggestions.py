"""What people type who come from other brokers, and what it is called here. Imports nearly nothing."""

from __future__ import annotations

from collections.abc import Sequence

COMMANDS = {
    "pub": ("produce", "producer", "publish", "send", "xadd"),
    "sub": ("consume", "consumer", "subscribe", "read", "tail", "xread"),
    "dev": ("start", "up", "run"),
    "topic list": ("list", "ls", "queues", "streams"),
    "topic create": ("create",),
    "status": ("info", "health"),
}
_TOPIC = "the topic has no option, it stands behind the command"
_CLUSTER = "here it is --cluster HOST:PORT"
_TEXT = "messages are the lines of a file or of stdin: echo TEXT | corgi pub TOPIC"
_OPTIONS = {
    "--from-beginning": "here it is --start earliest",
    "--offset": "here it is --start",
    "--max-messages": "here it is --count",
    "--consumer-group": "here it is --group",
    "--group-id": "here it is --group",
    "--bootstrap-server": _CLUSTER,
    "--bootstrap-servers": _CLUSTER,
    "--broker-list": _CLUSTER,
    "--server": _CLUSTER,
    "--topic": _TOPIC,
    "-t": _TOPIC,
    "--message": _TEXT,
    "-m": _TEXT,
    "--replication-factor": "it is called --replicas",
}


def command_of(word: str) -> str:
    """The command that does what ``word`` does elsewhere, or ""."""
    return next((name for name, words in COMMANDS.items() if word in words), "")


def hint_of(words: Sequence[str]) -> str:
    """What the first option that is known elsewhere is called here, or ""."""
    return next((_OPTIONS[name] for word in words if (name := word.partition("=")[0]) in _OPTIONS), "")
