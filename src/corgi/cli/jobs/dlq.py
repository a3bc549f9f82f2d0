"""``corgi dlq``: list, replay, retry and drop a consumer group's dead letters."""

from dataclasses import asdict, dataclass
from typing import Annotated, Any, cast
lazy import json
lazy from collections.abc import AsyncIterator, Awaitable, Callable

from cyclopts import App, Parameter

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.messages.message_format import as_json, iso
from corgi.cli.output import OutputOption, print_json, print_table, report_done
from corgi.cli.terminal import one_line, plural, printable, say
lazy from corgi import DeadLetter, DeadLetters, Resolution
lazy from corgi.client.admin.dead_letters import LetterIds, selected_letters

app = App(
    name="dlq",
    help="Inspect, replay, retry and drop the dead letters of a consumer group.",
    help_epilogue="""Examples:

corgi dlq errors orders billing

corgi dlq list orders billing --error KeyError

corgi dlq show orders billing 0-17

corgi dlq retry inbox push --id 0-17""",
    help_format="plaintext",
)
KINDS_MAX = 1_000  # further kinds of errors are counted together
KEY_CHARACTERS, TEXT_CHARACTERS = 30, 60  # in a table
TopicArgument = Annotated[str, Parameter(help="The topic that was consumed.")]
GroupArgument = Annotated[str, Parameter(help="The consumer group that failed to handle the messages.")]
IdsOption = Annotated[
    list[str] | None,
    Parameter(
        name="--id",
        negative=(),
        help="Only the letter with this ID, from corgi dlq list, or of this submitted job. Can be repeated.",
    ),
]
KindOption = Annotated[str | None, Parameter(help="Only the letters with this kind of error, from corgi dlq errors.")]
ErrorOption = Annotated[str | None, Parameter(help="Only the letters whose error contains this text.")]


@dataclass(slots=True)
class _Kind:
    """The letters whose errors have one pattern. ``newest_id`` is the letter of the newest message."""

    kind: str
    pattern: str
    count: int
    oldest_ms: int
    newest_ms: int
    newest_id: str

    def add(self, letter: DeadLetter) -> None:
        self.count += 1
        self.oldest_ms = min(self.oldest_ms, letter.timestamp)
        if letter.timestamp >= self.newest_ms:
            self.newest_ms, self.newest_id = letter.timestamp, letter.id


class _Filter:
    """Selects the letters that match all of --id, --kind and --error, and remembers the IDs that it has seen."""

    def __init__(self, ids: list[str] | None, kind: str | None, error: str | None) -> None:
        if error == "":
            raise CorgiError("invalid-argument", "--error is empty", hint="omit it to select all dead letters")
        self._ids, self._kind, self._error = LetterIds.of(ids) if ids else None, kind, error
        self._unseen = set(ids or ())
        self.select: Callable[[DeadLetter], bool] | None = self.matches if kind is not None or error else None
        if self._ids is not None:
            self.select = self._ids.selection(self.matches)

    def among(self, letters: DeadLetters) -> AsyncIterator[DeadLetter]:
        """Yield the unresolved letters that match."""
        return selected_letters(letters, self.select)

    def matches(self, letter: DeadLetter) -> bool:
        names = [] if self._ids is None else self._ids.naming(letter)
        self._unseen.difference_update(names)
        return (
            (self._ids is None or bool(names))
            and (self._kind is None or letter.error_kind == self._kind)
            and (self._error is None or self._error in letter.error)
        )

    def check_ids(self, topic: str, group: str, done: str = "") -> None:
        """Raise "not-found" if an ID names no unresolved letter. ``done`` says what happened to the others."""
        if self._unseen:
            text = f"{done}there is no unresolved dead letter with the ID {', '.join(sorted(self._unseen))}"
            raise CorgiError("not-found", text, hint=f"list the IDs with: corgi dlq list {topic} {group}")


@app.command(help_epilogue="")
def errors(
    topic: TopicArgument, group: GroupArgument, /, *, cluster: ClusterOption = None, output: OutputOption = "table"
) -> int:
    """Count the unresolved dead letters by kind of error, most frequent first.

    Errors of one kind differ only in values such as IDs and amounts.

    Example: corgi dlq errors orders billing

    JSON: [{"kind", "pattern", "count", "oldest_ms", "newest_ms", "newest_id"}],
    where the times are those at which the messages were published.
    """

    async def work() -> list[_Kind]:
        kinds: dict[str, _Kind] = {}
        async with connected(cluster) as mq:
            async for letter in mq.dead_letters(topic, group=group).unresolved():
                kind, pattern = letter.error_kind, letter.error_pattern
                if kind not in kinds and len(kinds) >= KINDS_MAX:
                    kind, pattern = "", "(other errors)"
                kinds.setdefault(kind, _Kind(kind, pattern, 0, letter.timestamp, letter.timestamp, "")).add(letter)
        return sorted(kinds.values(), key=lambda one: -one.count)

    found = run(work())
    if output == "json":
        print_json([asdict(one) for one in found])
    elif not found:
        say(f"consumer group {group} has no unresolved dead letters of {topic}")
    else:
        rows = [(one.kind, one.count, one.newest_id, iso(one.newest_ms), one.pattern) for one in found]
        print_table(("kind", ">letters", "newest", "published", "error"), rows)
    return Exit.OK


@app.command(help_epilogue="")
def show(
    topic: TopicArgument,
    group: GroupArgument,
    id_: Annotated[str, Parameter(name="ID")],
    /,
    *,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Show one dead letter in full, with the traceback of its last attempt.

    Example: corgi dlq show orders billing 0-17

    JSON: one letter as corgi dlq list shows it, with "id", "kind" and "traceback".

    Parameters
    ----------
    id_
        The letter's ID, from corgi dlq list or corgi dlq errors, or that of its submitted job.
    """
    chosen = _Filter([id_], None, None)

    async def work() -> DeadLetter | None:
        async with connected(cluster) as mq:
            async for letter in chosen.among(mq.dead_letters(topic, group=group)):
                return letter
        return None

    letter = run(work())
    chosen.check_ids(topic, group)
    assert letter is not None
    if output == "json":
        print_json({**_document(letter), "id": letter.id, "kind": letter.error_kind, "traceback": letter.traceback})
        return Exit.OK
    origin = letter.origin
    fields = {
        "id": letter.id,
        "original": f"{origin.topic} {origin.partition}@{origin.offset}" if origin else "unknown",
        "published": iso(letter.timestamp),
        "attempts": _attempts(letter),
        "key": _text(letter.key),
        "value": _text(letter.value),
        "kind": letter.error_kind,
        "error": letter.error,
    }
    lines = [f"{name:<11}{one_line(text)}" for name, text in fields.items()]
    print("\n".join([*lines, "", printable(letter.traceback) or "No traceback was recorded."]))
    return Exit.OK


@app.command(name="list", help_epilogue="")
def list_(
    topic: TopicArgument,
    group: GroupArgument,
    /,
    *,
    ids: IdsOption = None,
    kind: KindOption = None,
    error: ErrorOption = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """List the dead letters that have not been replayed, retried or dropped.

    Example: corgi dlq list orders billing -o json

    JSON: [{"partition", "offset", "attempts", "error", "from_topic",
    "from_partition", "from_offset", "message"}], where "message" has the format
    of corgi sub -o json.
    """
    chosen = _Filter(ids, kind, error)

    async def work() -> list[Any]:
        async with connected(cluster) as mq:
            shown = _document if output == "json" else _row
            return [shown(letter) async for letter in chosen.among(mq.dead_letters(topic, group=group))]

    rows = run(work())
    if output == "json":
        print_json(rows)
    elif rows:
        print_table(("id", "published", "key", ">attempts", "error", "value"), rows)
    elif chosen.select is None:
        say(f"consumer group {group} has no unresolved dead letters of {topic}")
    else:
        say("no unresolved dead letter matches")
    return Exit.OK


@app.command(help_epilogue="")
def replay(
    topic: TopicArgument,
    group: GroupArgument,
    /,
    *,
    ids: IdsOption = None,
    kind: KindOption = None,
    error: ErrorOption = None,
    unverified: Annotated[bool, Parameter(negative=())] = False,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Publish the dead letters to their original topic again.

    Every consumer group of the topic receives them. The command can be
    interrupted and repeated without publishing a message twice, because it
    records its progress in the same transaction.

    Example: corgi dlq replay orders billing

    JSON: {"replayed"}

    Parameters
    ----------
    unverified
        Also publish the letters of consumers that may not publish to the topic,
        when no stored original confirms their content.
    """
    chosen = _Filter(ids, kind, error)
    replayed, remaining = _resolve(
        cluster, topic, group, chosen, lambda letters: letters.replay(chosen.select, unverified=unverified)
    )
    if remaining:
        raise CorgiError(
            "invalid-record",
            f"{plural(replayed, 'message')} replayed, and {remaining} could not be published to {topic}: "
            "they exceed its max_batch_bytes, lack a key that it requires, have no stored value, or are unverified",
            hint=f"inspect them with: corgi dlq list {topic} {group}; to trust unverified ones, add --unverified",
        )
    return _report(output, "replayed", replayed, "replayed")


@app.command(help_epilogue="")
def retry(
    topic: TopicArgument,
    group: GroupArgument,
    /,
    *,
    ids: IdsOption = None,
    kind: KindOption = None,
    error: ErrorOption = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Redeliver the original messages to this consumer group only.

    On a plain topic, the group receives copies from TOPIC.retry.GROUP. On a topic with
    queues, this works only for queue workers, and only while the topic stores the original
    messages and they have not expired. Otherwise, use corgi dlq replay.

    Example: corgi dlq retry inbox push --error ConnectionError

    JSON: {"retried"}
    """
    chosen = _Filter(ids, kind, error)
    retried, remaining = _resolve(cluster, topic, group, chosen, lambda letters: letters.retry(chosen.select))
    if remaining:
        raise CorgiError(
            "offset-out-of-range",
            f"{plural(retried, 'message')} will be redelivered, but {topic} no longer stores {remaining} more, "
            f"or would drop them, or {group} would not receive them",
            hint=f"publish them again, to all consumer groups, with: corgi dlq replay {topic} {group}",
        )
    return _report(output, "retried", retried, "will be redelivered")


@app.command(help_epilogue="")
def drop(
    topic: TopicArgument,
    group: GroupArgument,
    /,
    *,
    ids: IdsOption = None,
    kind: KindOption = None,
    error: ErrorOption = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Mark the dead letters as resolved without handling them.

    corgi dlq list no longer shows them. They remain readable in the topic
    TOPIC.dead.GROUP until its retention deletes them.

    Example: corgi dlq drop orders billing

    JSON: {"dropped"}
    """
    chosen = _Filter(ids, kind, error)
    dropped, _ = _resolve(cluster, topic, group, chosen, lambda letters: letters.drop(chosen.select))
    return _report(output, "dropped", dropped, "dropped")


def _resolve(
    cluster: str | None,
    topic: str,
    group: str,
    chosen: _Filter,
    operation: Callable[[DeadLetters], Awaitable[Resolution]],
) -> tuple[int, int]:
    async def work() -> Resolution:
        async with connected(cluster) as mq:
            return await operation(mq.dead_letters(topic, group=group))

    result = cast("Resolution | None", run(work(), until_terminated=True))
    if result is None:  # after SIGTERM
        return 0, 0
    chosen.check_ids(topic, group, f"{plural(result.resolved, 'letter')} resolved, but " if result.resolved else "")
    return result


def _report(output: str, field: str, count: int, text: str) -> int:
    report_done(output, {field: count}, f"{plural(count, 'message')} {text}")
    return Exit.OK


def _row(letter: DeadLetter) -> tuple[str, ...]:
    key = _cell(_text(letter.key, 4 * KEY_CHARACTERS + 1), KEY_CHARACTERS)
    value = _cell(_text(letter.value, 4 * TEXT_CHARACTERS + 1), TEXT_CHARACTERS)
    return letter.id, iso(letter.timestamp), key, _attempts(letter), _cell(letter.error, TEXT_CHARACTERS), value


def _text(data: bytes | None, bytes_max: int | None = None) -> str:
    return "(none)" if data is None else data[:bytes_max].decode(errors="backslashreplace")


def _cell(text: str, width: int) -> str:
    line = one_line(text)
    return line if len(line) <= width else line[: width - 1] + "…"


def _attempts(letter: DeadLetter) -> str:
    return str(letter.attempts) if letter.attempts >= 0 else "unknown"


def _document(letter: DeadLetter) -> dict[str, Any]:
    origin = letter.origin
    return {
        "partition": letter.partition,
        "offset": letter.offset,
        "attempts": letter.attempts,
        "error": letter.error,
        "from_topic": origin.topic if origin else "",
        "from_partition": origin.partition if origin else -1,
        "from_offset": origin.offset if origin else -1,
        "message": json.loads(as_json(letter)),
    }
