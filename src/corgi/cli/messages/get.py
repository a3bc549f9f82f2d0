"""``corgi get``: print the newest message of a key."""

import sys

from corgi.cli.connection import ClusterOption, call
from corgi.cli.exit_codes import Exit
from corgi.cli.messages.message_format import as_json, harmless
from corgi.cli.output import OutputOption
from corgi.cli.terminal import say


def get(
    topic: str,
    key: str,
    /,
    *,
    wait: str | None = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Print the value of the newest message of a key. Exit with 1 if it has none.

    Example: corgi get results task-17 --wait 10s

    JSON: {"topic", "partition", "offset", "timestamp_ms", "key", "value", "headers"}, or null

    Parameters
    ----------
    topic
        A compacted topic, or a topic with queues.
    key
        The key.
    wait
        How long to wait if the key has no value, such as 10s.
    """
    message = call(cluster, lambda mq: mq.get(topic, key, wait=wait))
    if output == "json":
        sys.stdout.buffer.write((b"null" if message is None else as_json(message)) + b"\n")
    elif message is None:
        say(f"{topic} has no value for the key {key!r}")
    else:
        value = message.value or b""
        sys.stdout.buffer.write((harmless(value) if sys.stdout.isatty() else value) + b"\n")
    return Exit.FAILURE if message is None else Exit.OK
