"""Error codes: the type that programs are checked by names those of the table, and nothing else."""

from typing import get_args

from corgi.base.errors import BY_CODE, Code


def test_error_code_type_matches_the_table() -> None:
    assert list(get_args(Code)) == list(BY_CODE)
