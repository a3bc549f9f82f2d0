"""CSV variants from editors and spreadsheets yield the keys of the clean file, or an error that names the cause."""

import csv
import io
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base.errors import CorgiError
from corgi.cli.messages.input_csv import ColumnKeys, CsvFormat, join_rows, skip_titles
from corgi.cli.messages.input_lines import read_chunks


def keys(
    content: str | bytes, column: str, separator: str | None = None, warnings: list[str] | None = None
) -> list[bytes]:
    form = CsvFormat(column, separator)
    key_of = ColumnKeys(form, pytest.fail if warnings is None else warnings.append)
    lines = (content if isinstance(content, bytes) else content.encode()).split(b"\n")
    return [record[0] for rows in join_rows(iter([lines]), form) for row in rows if (record := key_of(row))]


@pytest.mark.parametrize(
    ("content", "column"),
    [
        ("10, u1\n20,\tu2\u00a0", "2"),
        ('10, "u1" \n20,"u2"', "2"),
        ('u1,10\n,\n  \n , \n"",""\nu2,20\n,,,', "1"),
        ("sep=;\nu1;10,5\n;\nu2;20", "1"),
        ("Amount, User \n10,u1\n20,u2", "user"),
        ("amount,User ID\n10,u1\n20,u2", "user_id"),
        ("User,user\nx,u1\nx,u2", "user"),
        (';;\n\namount;note;user\n10,5;"a\nb";u1\n;;\n20;c;u2', "user"),
        ("amount\tuser\n\tu1\n20\tu2", "user"),
        ('"amount"|"user"\n10|u1\n20|u2', "user"),
        ("user,amount\nu1,10\n\ufeffuser,amount\nu2,20", "user"),
        ("u1,hello; world\nu2,x", "1"),
        (f'"{"x" * 200_000}",u1\n,u2', "2"),
    ],
    ids=range(13),
)
def test_the_keys_are_those_of_the_clean_file(content: str, column: str) -> None:
    assert keys(content, column) == [b"u1", b"u2"]


@pytest.mark.parametrize(
    ("content", "column", "cause"),
    [
        ("u1;10", "1", "line 1 seems to be separated by ';'"),
        ("u1;10,5", "1", "separated by ';'"),
        ('"u1";"10"', "1", "separated by ';'"),
        ("10\tu1", "2", r"separated by '\\t'"),
        ("Payments\n\nu1|10", "1", r"line 3 seems to be separated by '\|'"),
        ("Payments\nuser,amount", "user", "not in the first line"),
        ("User,USER", "user", "matches several columns"),
    ],
)
def test_an_ambiguous_file_is_refused_with_the_cause(content: str, column: str, cause: str) -> None:
    with pytest.raises(CorgiError, match=cause):
        keys(content, column)


@pytest.mark.parametrize(
    ("content", "column", "named"),
    [
        ("user,amount\nu1,10\n```", "user", "line 3 is not a row of the table: '```'"),
        ("user\nu1\n```", "user", "line 3 is not a row of the table: '```'"),
        ("```csv\nu1,10", "1", "line 1 is not a row of the table: '```csv'"),
        ("u1,10\nu2,20\n(2 rows)", "1", "line 3 is not a row of the table: '.2 rows.'"),
    ],
)
def test_a_line_that_is_no_row_is_named(content: str, column: str, named: str) -> None:
    with pytest.raises(CorgiError, match=named):
        keys(content, column)


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_utf16_without_a_mark_is_reported_with_the_option(encoding: str) -> None:
    content = "user,amount\nu1,10".encode(encoding)
    with pytest.raises(CorgiError, match=r"zero bytes.*--encoding utf-16-le"):
        keys(content, "user")
    warnings: list[str] = []
    keys(content, "1", warnings=warnings)
    assert len(warnings) == 1
    assert "line 1 has zero bytes" in warnings[0]
    assert "--encoding utf-16-le" in warnings[0]


def test_short_rows_and_single_columns_are_rows() -> None:
    assert keys("user,amount,note\nu1,10\nu2,", "user") == keys("user\nu1\nu2", "user") == [b"u1", b"u2"]


def test_quotes_and_an_explicit_separator_keep_a_key_as_it_is() -> None:
    assert keys('" u;1 ",10', "1") == [b" u;1 "]
    assert keys("u;1,10", "1", ",") == [b"u;1"]
    assert keys("auth0|1,10\nu;2,20", "1") == [b"auth0|1", b"u;2"]


def test_doubtful_rows_are_reported_once() -> None:
    warnings: list[str] = []
    assert len(keys(b"amount,user\n1,000,u1\n2,000,u2\n3,m\xfcller", "user", None, warnings)) == 3
    assert [warning[:31] for warning in warnings] == [
        "line 2 has 3 columns instead of",
        "the key in line 4 is not UTF-8,",
    ]


def test_the_value_is_the_unchanged_row(tmp_path: Path) -> None:
    (tmp_path / "rows.csv").write_bytes(b'User ; Note\r\n u1 ; "a\r\nb"\r\n')
    key_of = ColumnKeys(form := CsvFormat("user"), pytest.fail)
    rows = [row for chunk in read_chunks(str(tmp_path / "rows.csv"), csv=form) for row in chunk]
    assert [key_of(row) for row in rows] == [None, (b"u1", b' u1 ; "a\nb"')]


@given(st.lists(st.tuples(st.text(' ,;"\n\ta'), st.text(' ,;"\n\ta')), max_size=4), st.sampled_from(",;\t"))
def test_any_quoted_text_is_read_as_the_csv_module_wrote_it(rows: list[tuple[str, str]], separator: str) -> None:
    file = io.StringIO()
    writer = csv.writer(file, delimiter=separator, quoting=csv.QUOTE_ALL, lineterminator="\n")
    writer.writerows([("note", "key", "id"), *((*row, "1") for row in rows)])
    warnings: list[str] = []
    assert keys(file.getvalue(), "key", None, warnings) == [key.encode() for _, key in rows]
    assert len(warnings) == any(not key for _, key in rows)


def test_a_row_of_units_is_reported_because_its_key_is_empty() -> None:
    warnings: list[str] = []
    assert len(keys(b"user,amount\n,EUR\nu1,10\n,10", "user", None, warnings)) == 3
    assert warnings == ["the key in line 2 is empty; check for a row of units or totals"]


def keys_below_titles(content: str, notes: list[str], chunk_lines: int = 1) -> list[bytes]:
    form, lines = CsvFormat("user"), content.encode().split(b"\n")
    chunks = iter([lines[at : at + chunk_lines] for at in range(0, len(lines), chunk_lines)])
    key_of = ColumnKeys(form, pytest.fail)
    rows = join_rows(skip_titles(chunks, form, notes.append), form)
    return [record[0] for some in rows for row in some if (record := key_of(row))]


@pytest.mark.parametrize("chunk_lines", [1, 1000])
@pytest.mark.parametrize(
    ("content", "skipped"),
    [
        ("Payments\nid,user\n1,u1\n2,u2", "line 1 "),
        ("Payments,,\nMay 2024,,\n,,\nid,user,amount\n1,u1,5\n2,u2,6", "lines 1 to 2 "),
        ("Payments, by month\n\nid;user\n1,5;u1\n2;u2", "line 1 "),
        ('"Payments\nid,user\n1,u1\n2,u2', "line 1 "),
        ("# columns: id, user\nid,user\n1,u1\n2,u2", "line 1 "),
        ("sep=;\nPayments\nid;user\n1;u1\n2;u2", "line 2 "),
        ("Payments\nid,user\n1,u1\nid,user\n2,u2", "line 1 "),
        ("# note\n" * 49 + "id,user\n1,u1\n2,u2", "lines 1 to 49 "),
        ("# id,user\n1,u1\n2,u2", None),
    ],
    ids=range(9),
)
def test_lines_above_the_header_are_skipped_and_reported(content: str, skipped: str | None, chunk_lines: int) -> None:
    notes: list[str] = []
    assert keys_below_titles(content, notes, chunk_lines) == [b"u1", b"u2"]
    assert [note.startswith(f"skipped {skipped}above") for note in notes] == ([True] if skipped else [])


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("Payments\nuser,ada\n\nid,user\n1,u1", "lines 2 and 4"),
        ("id,role\n1,admin\n2,user\n3,admin", "line 1 looks like the header"),
        ("Payments\nid,name\n1,u1", "not in the first line"),
        ("# note\n" * 50 + "id,user\n1,u1", "None of the first 50 lines"),
        ("Payments\n\nid,user\n1,u1\n2", "line 5 has 1 columns"),
    ],
    ids=range(5),
)
def test_a_doubtful_header_is_refused(content: str, cause: str) -> None:
    with pytest.raises(CorgiError, match=cause):
        keys_below_titles(content, [])


def test_a_header_in_the_first_line_does_not_wait_for_more_input() -> None:
    lines = iter([[b"id,user"], [b"1,user"]])
    assert next(skip_titles(lines, CsvFormat("user"), pytest.fail)) == [b"id,user"]
    assert next(lines) == [b"1,user"]
