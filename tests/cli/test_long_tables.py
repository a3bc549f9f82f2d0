"""Long tables are padded without rich's layout, and look the same."""

from __future__ import annotations

from corgi.cli import output


def test_long_table_looks_like_a_short_one(capsys, monkeypatch):
    columns, rows = ("name", ">count", "note"), [("日本語", 1, "a\x1b[2J"), ("[bold]b", 1_234_567, ""), ("", 5, "é")]
    output.print_table(columns, rows, title="counts")
    laid_out = capsys.readouterr().out
    monkeypatch.setattr(output, "LAID_OUT_ROWS_MAX", 2)
    monkeypatch.delattr(output, "_table")
    output.print_table(columns, rows, title="counts")
    assert capsys.readouterr().out.splitlines() == [line.rstrip() for line in laid_out.splitlines()]
