"""Suggestions for commands and options that users know from other brokers."""

from collections.abc import Sequence

COMMANDS = {
    "pub": ("produce", "producer", "publish", "send", "xadd"),
    "sub": ("consume", "consumer", "subscribe", "read", "tail", "xread"),
    "dev": ("start", "up", "run"),
    "topic list": ("list", "ls", "queues", "streams"),
    "topic create": ("create",),
    "status": ("info", "health"),
}
_TOPIC = "pass the topic as an argument after the command"
_CLUSTER = "use --cluster HOST:PORT"
_TEXT = "messages are read from a file or stdin, one per line: echo TEXT | corgi pub TOPIC"
_OPTIONS = {
    "--from-beginning": "use --start earliest",
    "--offset": "use --start",
    "--max-messages": "use --count",
    "--consumer-group": "use --group",
    "--group-id": "use --group",
    "--bootstrap-server": _CLUSTER,
    "--bootstrap-servers": _CLUSTER,
    "--broker-list": _CLUSTER,
    "--server": _CLUSTER,
    "--topic": _TOPIC,
    "-t": _TOPIC,
    "--message": _TEXT,
    "-m": _TEXT,
    "--replication-factor": "use --replicas",
}


def suggest_command(word: str) -> str:
    """Return Corgi's equivalent of another broker's command, or ""."""
    return next((name for name, words in COMMANDS.items() if word in words), "")


def suggest_option(words: Sequence[str]) -> str:
    """Return a hint for the first option that belongs to another broker's tools, or ""."""
    return next((_OPTIONS[name] for word in words if (name := word.partition("=")[0]) in _OPTIONS), "")
