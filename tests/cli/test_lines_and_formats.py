"""Key extraction from input lines, and text formats for messages."""

import bz2
import gzip
import json
import lzma
import os
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import cramjam
import pytest

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.limits import LARGE_BATCH_BYTES_MAX
from corgi.cli.messages.input_csv import CsvFormat
from corgi.cli.messages.input_files import CHUNK_BYTES, _peek, check_encoding
from corgi.cli.messages.input_lines import Record, key_reader, read_chunks
from corgi.cli.messages.message_format import PLACEHOLDERS, as_json, compile_format, harmless, iso


class Message(NamedTuple):
    """A sample message for formatting."""

    topic: str = "flights"
    partition: int = 3
    offset: int = 41
    timestamp: int = 1357017300000
    key: bytes | None = b"N14228"
    value: bytes | None = b"EWR,IAH"
    headers: tuple[tuple[str, bytes | None], ...] = (("a", b"1"), ("b", None))


def records(text: bytes, **how: str) -> list[Record]:
    key_of = key_reader(**how)
    return [record for line in text.splitlines() if (record := key_of(line)) is not None]


def lines(path: Path, quoted: str | None = None) -> list[bytes]:
    return [
        line
        for chunk in read_chunks(str(path), csv=CsvFormat("1", quoted) if quoted else None)
        for line in chunk
        if line
    ]


@pytest.mark.parametrize(
    ("how", "expected"),
    [
        ({}, [(None, b"id,plane"), (None, b"1,N1"), (None, b"2,N2")]),
        ({"key": "x"}, [(b"x", b"id,plane"), (b"x", b"1,N1"), (b"x", b"2,N2")]),
        ({"column": "plane"}, [(b"N1", b"1,N1"), (b"N2", b"2,N2")]),
        ({"column": "2"}, [(b"plane", b"id,plane"), (b"N1", b"1,N1"), (b"N2", b"2,N2")]),
        ({"separator": ","}, [(b"id", b"plane"), (b"1", b"N1"), (b"2", b"N2")]),
    ],
)
def test_key_is_extracted_from_a_line(how: dict[str, str], expected: list[Record]) -> None:
    assert records(b"id,plane\n1,N1\n2,N2", **how) == expected


def test_a_quoted_column_may_hold_the_separator() -> None:
    assert records(b'name,id\n"a, b",7', column="name") == [(b"a, b", b'"a, b",7')]


def test_binary_input_is_unchanged() -> None:
    assert records(b"k\n\xff\xfe,1", column="1") == [(b"k", b"k"), (b"\xff\xfe", b"\xff\xfe,1")]


@pytest.mark.parametrize(
    ("text", "how", "words"),
    [
        (b"a,b\n1", {"column": "b"}, "line 2 has 1 columns"),
        (b"a,b\n1,2", {"column": "c"}, "not in the first line"),
        (b"a,b", {"column": "0"}, "counts from 1"),
        (b"a,b", {"column": "9223372036854775808"}, "line 1 has 2 columns"),
        (b"a:b\nc", {"separator": ":"}, "line 2 has no separator"),
        (b"a", {"separator": ""}, "must not be empty"),
        (b"a", {"column": "a", "separator": "::"}, "one character"),
        (b"a", {"key": "k", "separator": ":"}, "cannot be combined"),
    ],
)
def test_a_line_without_its_key_is_named(text: bytes, how: dict[str, str], words: str) -> None:
    with pytest.raises(CorgiError, match=words) as caught:
        records(text, **how)
    assert caught.value.code == "invalid-argument"


TEXT = "one, \u00fc\ntwo\n\nthree"


@pytest.mark.parametrize("pack", [bytes, gzip.compress, bz2.compress, lzma.compress, cramjam.zstd.compress])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_encoding_and_line_endings_do_not_change_the_result(
    tmp_path: Path, encoding: str, end: str, pack: Callable[[bytes], Buffer]
) -> None:
    path = tmp_path / "lines"
    path.write_bytes(bytes(pack(TEXT.replace("\n", end).encode(encoding))))
    assert lines(path) == ["one, \u00fc".encode(), b"two", b"three"]


@pytest.mark.parametrize(
    ("written", "given"),
    [("utf-16-le", "utf-16-le"), ("utf-16-be", "UTF-16BE"), ("cp1252", "cp1252"), ("utf-16", "cp1252")],
)
def test_given_encoding_applies_without_a_mark(tmp_path: Path, written: str, given: str) -> None:
    path = tmp_path / "lines"
    path.write_bytes(gzip.compress("\u00fc\ntwo\n".encode(written)))
    assert [line for chunk in read_chunks(str(path), encoding=given) for line in chunk] == ["\u00fc".encode(), b"two"]


def test_text_of_another_encoding_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "lines"
    path.write_bytes(b"\xfc\n")
    with pytest.raises(CorgiError, match="not valid utf-8"):
        list(read_chunks(str(path), encoding="utf-8"))


@pytest.mark.parametrize("name", ["nonsense", "hex", "", "a\0"])
def test_unknown_encoding_is_refused(name: str) -> None:
    with pytest.raises(CorgiError, match="not a text encoding"):
        check_encoding(name)


@pytest.mark.parametrize("content", [b"\x01\x00\x02\x00\x03\x00\x04\x00", b"\x00a\x00b", b"\x00\x00\x00a"])
def test_encoding_is_never_guessed(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "bytes.gz"  # nor is the compression guessed from the name
    path.write_bytes(content)
    assert lines(path) == [content]


def test_utf8_mark_is_removed_from_any_bytes(tmp_path: Path) -> None:
    path = tmp_path / "bytes"
    path.write_bytes(b"\xef\xbb\xbfm\xfcller\n")
    assert lines(path) == [b"m\xfcller"]


def test_signature_may_arrive_in_pieces() -> None:
    packed = lzma.compress(b"one")
    head, pieces = _peek(bytes([byte]) for byte in packed)
    assert (head, b"".join(pieces)) == (packed[:6], packed)


def test_partial_reads_are_passed_on_at_once() -> None:
    ours, theirs = os.pipe()
    found = read_chunks(f"/dev/fd/{ours}")
    for line in (b"a", b"\xef", b"two"):
        os.write(theirs, line + b"\n")
        assert next(found) == [line]
    os.close(theirs)
    assert list(found) == []
    os.close(ours)


def test_bytes_of_no_known_encoding_stay_as_they_are(tmp_path: Path) -> None:
    path = tmp_path / "bytes"
    path.write_bytes(b"\xfc\x00\x01\n\xff\xfe\r\r\nx\ry\n")
    assert lines(path) == [b"\xfc\x00\x01", b"\xff\xfe", b"x\ry"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (b'id,note\n1,"two\r\nlines"\n2,x', [b"id,note", b'1,"two\nlines"', b"2,x"]),
        (
            b'1,"a ""quoted""\n\nword, and more"\n2,5" pipe\n3,x',
            [b'1,"a ""quoted""\n\nword, and more"', b'2,5" pipe', b"3,x"],
        ),
        (b'"a\nb","c\nd"\ne', [b'"a\nb","c\nd"', b"e"]),
    ],
)
def test_csv_row_continues_after_a_quoted_line_break(tmp_path: Path, text: bytes, expected: list[bytes]) -> None:
    path = tmp_path / "rows.csv"
    path.write_bytes(text)
    assert lines(path, ",") == expected
    assert b"".join(lines(path)).count(b"\n") == 0, "without a key column, every line is a message"


def test_unterminated_quote_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "rows.csv"
    path.write_bytes(b'a,b\n\n1,"x\n2,y\n')
    with pytest.raises(CorgiError, match="the quote opened in line 3 is never closed"):
        lines(path, ",")


def test_line_numbers_count_all_preceding_lines() -> None:
    key_of = key_reader(column="2")
    assert [key_of(row) for row in (b"a,b", b"", b'"x\ny",z')] == [(b"b", b"a,b"), None, (b"z", b'"x\ny",z')]
    with pytest.raises(CorgiError, match="line 5 has 1 columns"):
        key_of(b"short")


def test_a_line_over_many_chunks_stays_whole(tmp_path: Path) -> None:
    path = tmp_path / "long"
    path.write_bytes(b"a" * 200_000 + b"\n" + b"b" * 70_000)
    assert lines(path) == [b"a" * 200_000, b"b" * 70_000]


def test_endless_line_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "endless"
    with path.open("wb") as file:
        file.write(b"one\ntwo\n")
        file.truncate(LARGE_BATCH_BYTES_MAX + 2 * CHUNK_BYTES)
    with pytest.raises(CorgiError, match="line 3 has more") as caught:
        lines(path)
    assert caught.value.code == "record-too-large"


BROKEN = {
    "absent": None,
    "gzip": gzip.compress(b"x" * 1000)[:20],
    "bzip2": bz2.compress(b"x" * 1000)[:20],
    "xz": lzma.compress(b"x" * 1000)[:40],
    "zstd": bytes(cramjam.zstd.compress(os.urandom(1000)))[:500],
    "corrupt gzip": gzip.compress(b"x" * 1000)[:10] + b"\xff" * 30,
    "corrupt zstd": b"\x28\xb5\x2f\xfd" + b"\xff" * 30,
    "utf-16": "abc\n".encode("utf-16")[:-1],
    "a surrogate": b"\xff\xfe\x00\xd8a\x00",
}


@pytest.mark.parametrize("content", BROKEN.values(), ids=BROKEN)
def test_a_file_that_cannot_be_read_is_named(tmp_path: Path, content: bytes | None) -> None:
    path = tmp_path / "lost.csv"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(CorgiError, match=r"lost\.csv"):
        lines(path)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("%t/%p/%o %k %v", b"flights/3/41 N14228 EWR,IAH"),
        ("%s%%", b"7%"),
        (r"%k\t%v\n\\", b"N14228\tEWR,IAH\n\\"),
        ("%T", b"2013-01-01T05:15:00.000Z"),
        ("%M %h", b"1357017300000 a=1,b="),
        ("", b""),
        (r"\q", rb"\q"),
    ],
)
def test_a_format_shows_a_message(text: str, expected: bytes) -> None:
    assert compile_format(text)(Message()) == expected


@pytest.mark.parametrize("text", ["%x", "%", "100% %v"])
def test_unknown_placeholder_error_lists_the_valid_ones(text: str) -> None:
    with pytest.raises(CorgiError) as caught:
        compile_format(text)
    assert all(f"%{letter} " in caught.value.hint for letter in PLACEHOLDERS)


def test_absent_keys_and_values_are_empty() -> None:
    assert compile_format("[%k|%v|%s]")(Message(key=None, value=None)) == b"[||0]"


def test_json_keeps_every_byte() -> None:
    told = json.loads(as_json(Message(key=b"\xff", value=None, headers=(("h", b"\x80"),))))
    assert told == {
        "topic": "flights", "partition": 3, "offset": 41, "timestamp_ms": 1357017300000,
        "key_base64": "/w==", "value": None, "headers": [{"name": "h", "value_base64": "gA=="}],
    }  # fmt: skip


@pytest.mark.parametrize("timestamp", [-1, 0, 2**31, 2**63])
def test_every_time_can_be_shown(timestamp: int) -> None:
    assert iso(timestamp)


def test_terminal_control_codes_are_escaped() -> None:
    assert harmless(b"a\x1b[2Jb\tc\xff") == rb"a\x1b[2Jb" + b"\t" + rb"c\xff"
