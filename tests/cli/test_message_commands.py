"""Output and exit codes of `corgi pub`, `sub` and `get`."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from command_support import (
    Shell,
    corgi_fixture,  # noqa: F401 - a fixture
    shared_broker_fixture,  # noqa: F401 - a fixture
    strict_fixture,  # noqa: F401 - a fixture
)

from corgi.cli.exit_codes import Exit
from corgi.cli.messages.sub import start_of
from corgi.testing.plugin import RunningBroker
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

FLIGHTS = Path(__file__).resolve().parents[2] / "examples" / "data" / "flights-2013-01.csv.gz"


def test_flights_are_published_by_column_and_read_back(corgi: Shell) -> None:
    corgi("topic", "create", "flights", "--partitions", "4")
    told = corgi.json("pub", "flights", str(FLIGHTS), "--key-column", "tailnum", "--compression", "lz4")
    assert told["published"] == 27_004
    code, out, _ = corgi("sub", "flights", "--start", "earliest", "--until-end", "--format", "%p %k %v")
    assert code == 0
    lines = out.splitlines()
    assert len(lines) == len(set(lines)) == 27_004
    assert all(line.split(" ")[1] == line.split(" ")[2].split(",")[11] for line in lines)
    homes: dict[str, set[str]] = {}
    for line in lines:
        partition, aircraft, _ = line.split(" ", 2)
        homes.setdefault(aircraft, set()).add(partition)
    assert len(homes) == 3_149
    assert all(len(partitions) == 1 for partitions in homes.values())


def test_every_part_of_a_message_is_shown(corgi: Shell, tmp_path: Path) -> None:
    corgi("topic", "create", "t")
    path = tmp_path / "lines"
    path.write_bytes(b"k1:v1\nk2:\xff\n")
    assert corgi("pub", "t", str(path), "--separator", ":", "--header", "a=1")[2].startswith("published 2 messages")
    _, out, _ = corgi("sub", "t", "--start", "earliest", "--count", "2", "-o", "json")
    first, second = map(json.loads, out.splitlines())
    assert (first["topic"], first["partition"], first["offset"], first["key"], first["value"]) == (
        "t",
        0,
        0,
        "k1",
        "v1",
    )
    assert first["headers"] == [{"name": "a", "value": "1"}]
    assert second["value_base64"] == "/w=="
    assert corgi("sub", "t", "--start", "1", "--count", "1", "--format", "%o %k %h")[1] == "1 k2 a=1\n"
    assert corgi("sub", "t", "--start", "10m", "--until-end", "--format", "%k")[1] == "k1\nk2\n"
    assert corgi("sub", "t", "--start", "1960-01-01T00:00:00Z", "--until-end", "--format", "%k")[1] == "k1\nk2\n"
    assert corgi("sub", "t", "--start", "99999d", "--until-end", "--format", "%k")[1] == "k1\nk2\n"
    assert corgi("sub", "t", "--start", "0s", "--until-end")[1] == ""
    assert corgi("sub", "t", "--start", "latest", "--until-end")[1] == ""
    assert corgi("sub", "t", "--start", "earliest", "--count", "0")[1] == ""


def test_lines_are_published_as_they_come(corgi: Shell, corgi_embedded: RunningBroker) -> None:
    """A message is published while stdin is still open."""
    corgi("topic", "create", "t")
    command = [sys.executable, "-m", "corgi", "pub", "t", "--key", "k"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdin is not None
        process.stdin.write(b"one\n")
        process.stdin.flush()
        assert corgi("sub", "t", "--start", "earliest", "--count", "1", "--format", "%k=%v")[1] == "k=one\n"
        process.stdin.write(b"two")
        process.stdin.close()
        assert process.wait(PATIENCE_S) == 0
        assert process.stderr is not None
        assert b"published 2 messages" in process.stderr.read()
    assert corgi("sub", "t", "--start", "1", "--count", "1")[1] == "two\n"


def test_interrupted_pub_reports_what_was_stored(corgi: Shell) -> None:
    """This also holds while the command is waiting for input."""
    corgi("topic", "create", "t", "--partitions", "2")
    with subprocess.Popen(
        [sys.executable, "-m", "corgi", "pub", "t"], stdin=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        assert process.stdin is not None
        assert process.stderr is not None
        process.stdin.write(b"one\ntwo\nthree\n")
        process.stdin.flush()
        assert len(corgi("sub", "t", "--start", "earliest", "--count", "3")[1].splitlines()) == 3
        process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE_S) == 130
        assert process.stderr.read() == b"published 3 messages, 0 have no acknowledgement\n"


def test_pub_interrupted_under_load_counts_every_stored_message(corgi: Shell) -> None:
    corgi("topic", "create", "t")
    feed = "import sys\nwhile True: sys.stdout.write('line\\n' * 1000)"
    with (
        subprocess.Popen([sys.executable, "-c", feed], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as lines,
        subprocess.Popen(
            [sys.executable, "-m", "corgi", "pub", "t"], stdin=lines.stdout, stderr=subprocess.PIPE, text=True
        ) as process,
    ):
        assert lines.stdout is not None
        assert process.stderr is not None
        lines.stdout.close()  # only the child process keeps the pipe open
        assert corgi("sub", "t", "--start", "earliest", "--count", "1")[1] == "line\n"
        process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE_S) == 130
        told = process.stderr.read()
    stored = corgi.json("topic", "describe", "t")["partitions"][0]["end"]
    assert told == f"published {stored} messages, 0 have no acknowledgement\n"


def test_failed_line_ends_pub_while_input_is_idle(corgi: Shell) -> None:
    corgi("topic", "create", "t")
    with subprocess.Popen(
        [sys.executable, "-m", "corgi", "pub", "t", "--partition", "5"], stdin=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        assert process.stdin is not None
        assert process.stderr is not None
        process.stdin.write(b"one\n")
        process.stdin.flush()
        assert process.wait(PATIENCE_S) == Exit.FAILURE
        assert b"[unknown-partition]" in process.stderr.read()


def test_terminal_shows_what_pub_or_sub_waits_for(corgi: Shell) -> None:
    corgi("topic", "create", "t")

    def read_until(terminal: int, words: bytes) -> None:
        seen = b""
        while words not in seen:
            seen += os.read(terminal, 4096)

    def at_terminal(*words: str) -> tuple[subprocess.Popen[bytes], int]:
        ours, theirs = os.openpty()
        try:
            command = [sys.executable, "-m", "corgi", *words]
            return subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True), ours
        finally:
            os.close(theirs)

    reader, reading = at_terminal("sub", "t", "--count", "1")
    try:
        read_until(reading, b"waiting for new messages; to read stored messages, use --start earliest")
        writer, writing = at_terminal("pub", "t")
        try:
            read_until(writing, b"type one message per line; press Ctrl-D to finish")
            os.write(writing, b"typed\n\x04")
            read_until(writing, b"published 1 message in ")
            assert writer.wait(PATIENCE_S) == 0
        finally:
            writer.kill()
            writer.wait()
            os.close(writing)
        read_until(reading, b"typed")
        assert reader.wait(PATIENCE_S) == 0
    finally:
        reader.kill()
        reader.wait()
        os.close(reading)


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_an_interrupted_subscription_ends_quietly(
    corgi: Shell, tmp_path: Path, number: signal.Signals, code: int
) -> None:
    corgi("topic", "create", "t")
    path = tmp_path / "lines"
    path.write_bytes(b"one\n")
    corgi("pub", "t", str(path))
    command = [sys.executable, "-m", "corgi", "sub", "t", "--start", "earliest"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        assert process.stdout.readline() == b"one\n"
        process.send_signal(number)
        assert process.wait(PATIENCE_S) == code
        assert process.stderr.read() == b""


@pytest.mark.parametrize(
    ("words", "exit_code", "told"),
    [
        (("pub", "nowhere", str(FLIGHTS)), Exit.FAILURE, "[unknown-topic]"),
        (("sub", "nowhere"), Exit.FAILURE, "[unknown-topic]"),
        (("sub", "nowhere", "--until-end"), Exit.FAILURE, "[unknown-topic]"),
        (("pub", "t", "no such file"), Exit.USAGE, "'no such file' cannot be read"),
        (("pub", "t", str(FLIGHTS), "--key-column", "wings"), Exit.USAGE, "its columns are: year,"),
        (("pub", "t", str(FLIGHTS), "--partition", "7"), Exit.FAILURE, "[unknown-partition]"),
        (("pub", "t", str(FLIGHTS), "--partition", "-1"), Exit.FAILURE, "[unknown-partition]"),
        (("pub", "t", str(FLIGHTS), "--header", "x"), Exit.USAGE, "is not NAME=VALUE"),
        (("sub", "t", "--start", "yesterday"), Exit.USAGE, "not a valid position"),
        (("sub", "t", "--start", "2026-01-01"), Exit.USAGE, "has no time zone"),
        (("sub", "t", "--count", "-1"), Exit.USAGE, "expected 0 or more"),
        (("sub", "t", "--start", str(2**63)), Exit.USAGE, "[invalid-argument]"),
        (("sub", "t", "--format", "%q"), Exit.USAGE, "unknown placeholder '%q'"),
        (("sub", "t", "--partition", "7"), Exit.FAILURE, "[unknown-partition]"),
        (("sub", "t", "--partition", "7", "--until-end"), Exit.FAILURE, "[unknown-partition]"),
    ],
)
def test_invalid_pub_and_sub_arguments_are_refused(
    strict: Shell, words: tuple[str, ...], exit_code: Exit, told: str
) -> None:
    code, _, err = strict(*words)
    assert code == exit_code, err
    assert told in err
    assert "hint: " in err


def test_misspelled_topic_gets_a_suggestion(corgi: Shell) -> None:
    corgi("topic", "create", "people")
    for words in (("describe", "peopel"), ("delete", "peopel"), ("alter", "peopel", "--partitions", "2")):
        assert "[unknown-topic]\nhint: did you mean 'people'? Or " in corgi("topic", *words)[2]
    assert "hint: did you mean 'people'? Or create it: " in corgi("sub", "peopel", "--until-end")[2]
    assert "hint: create it: " in corgi("topic", "describe", "orders")[2]


def test_oversized_record_is_reported_and_others_are_stored(corgi: Shell, tmp_path: Path) -> None:
    corgi("topic", "create", "t", "--config", "max_batch_bytes=1024")
    path = tmp_path / "lines"
    path.write_bytes(b"small\n" + b"x" * 5000 + b"\n")
    code, _, err = corgi("pub", "t", str(path))
    assert code == Exit.FAILURE
    assert "published 1 message, 1 has no acknowledgement, from line 2 on\nerror: line 2: " in err
    assert "[record-too-large]" in err
    path.write_bytes(b'1,"a\nb"\n\n' + b"2," + b"x" * 5000 + b"\n")  # the first row spans two lines
    assert "error: line 4: " in corgi("pub", "t", str(path), "--key-column", "1")[2]


@pytest.mark.parametrize(
    "text", ["latest", "earliest", "0", "17", "2026-01-31T12:00:00Z", "2026-01-31T12:00+01:00", "90s", "7d"]
)
def test_start_positions_are_parsed(text: str) -> None:
    assert start_of(text) is not None


def test_pub_with_a_dedup_id_stops_at_a_refused_line_and_resumes_in_order(corgi: Shell, tmp_path: Path) -> None:
    corgi.json("topic", "create", "resumed", "--config", "max_batch_bytes=2000")
    lines, numbers = tmp_path / "lines", [str(number) for number in range(300)]
    lines.write_text("\n".join([*numbers[:100], "x" * 3_000, *numbers[101:], ""]))
    code, _, errors = corgi("pub", "resumed", str(lines), "--dedup-id", "x")
    assert code != Exit.OK
    assert "published 100 messages, 200 have no acknowledgement, from line 101 on" in errors
    assert "line 101:" in errors
    assert "may be stored" not in errors
    lines.write_text("\n".join(numbers))
    assert corgi.json("pub", "resumed", str(lines), "--dedup-id", "x")["duplicates"] == 100
    assert corgi("sub", "resumed", "--start", "earliest", "--count", "300")[1].split() == numbers


def test_a_repeated_pub_with_a_dedup_id_stores_nothing_and_get_prints_the_newest(corgi: Shell, tmp_path: Path) -> None:
    corgi.json("topic", "create", "results", "--config", "cleanup=compact")
    lines = tmp_path / "lines"
    for text, duplicates in (("a\nb\n", 0), ("c\nd\n", 2)):
        lines.write_text(text)
        assert corgi.json("pub", "results", str(lines), "--key", "k", "--dedup-id", "x")["duplicates"] == duplicates
    assert corgi("get", "results", "k")[:2] == (Exit.OK, "b\n")
    assert corgi.json("get", "results", "k")["offset"] == 1
    assert corgi("get", "results", "other", "-o", "json")[:2] == (Exit.FAILURE, "null\n")
