"""CSV variants from editors and spreadsheets yield the keys of the clean file, or an error that names the cause."""

import csv
import io
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base.errors import CorgiError
from corgi.cli.input_csv import ColumnKeys, CsvFormat, join_rows
from corgi.cli.input_lines import read_chunks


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
