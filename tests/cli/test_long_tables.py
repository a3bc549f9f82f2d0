"""Tables that are long, or fit the screen, are padded without rich's layout, and look the same."""

import sys

import pytest

from corgi.cli import output

COLUMNS = ("name", ">count", "note")


def test_padded_table_looks_like_one_of_rich(capsys, monkeypatch):
    rows = [("日本語", 1, "a\x1b[2J"), ("[bold]b", 1_234_567, ""), ("", 5, "é")]
    output.stdout_console().print(output._table(COLUMNS, rows))
    laid_out = [line.rstrip() for line in capsys.readouterr().out.splitlines()]
    monkeypatch.delattr(output, "_table")
    output.print_table(COLUMNS, rows, title="counts")
    assert capsys.readouterr().out.splitlines() == ["counts", *laid_out]


@pytest.mark.parametrize(("count", "is_wrapped"), [(1, True), (output.LAID_OUT_ROWS_MAX + 1, False)])
def test_only_a_short_table_is_wrapped(capsys, count, is_wrapped):
    output.print_table(COLUMNS, [("a", 1, "x" * output.WIDTH_WHEN_PIPED)] * count)
    assert (len(capsys.readouterr().out.splitlines()) > count + 1) == is_wrapped


@pytest.mark.parametrize(("terminal", "header"), [("xterm", "\x1b[1mname\x1b[0m"), ("dumb", "name")])
def test_header_is_bold_on_a_terminal(capsys, monkeypatch, terminal, header):
    monkeypatch.setenv("TERM", terminal)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    output.print_table(["name"], [["a"]])
    assert capsys.readouterr().out == f"{header}\na\n"
