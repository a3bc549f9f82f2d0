"""The program that writes the performance page."""

from benchmarks import page

GOOD = "python -c 'import sys; print(sys.argv[1], r\"\\1  \")' OLD_WHEEL"
BAD = "python -c 'print(1); raise SystemExit(1)'"


def blocks(good: str) -> str:
    return f"Text\n\n```text\n$ {GOOD}\n{good}```\n\n```text\n$ {BAD}\nkept\n```\n\n```text\nno command\n```\n"


def test_only_the_output_of_successful_commands_is_replaced(tmp_path) -> None:
    path = tmp_path / "page.md"
    path.write_text(blocks("old\nfigures\n"))
    assert page.update(path, page.BLOCK.findall(path.read_text()), tmp_path / "a b.whl") == [BAD]
    assert path.read_text() == blocks(f"{tmp_path}/a b.whl \\1\n")


def test_every_command_of_the_page_has_figures() -> None:
    found = list(page.BLOCK.finditer(page.PAGE.read_text(encoding="utf-8")))
    assert found
    for block in found:
        program, first, *_ = block[1].split()
        assert program == "corgi" or (page.ROOT / first).is_file()
        assert block[0].count("\n") > 2, block[1]
