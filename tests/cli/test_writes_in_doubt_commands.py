"""A command's exit code and message never present a write in doubt as a refusal (ADR 81)."""

import pytest

from corgi.base.errors import CorgiError
from corgi.cli.exit_codes import Exit
from corgi.cli.main import _report


@pytest.mark.parametrize(
    ("code", "in_doubt", "reported", "exit_code"),
    [
        ("unreachable", False, "unreachable", Exit.UNREACHABLE),
        ("unreachable", True, "timeout", Exit.FAILURE),
        ("permission-denied", True, "outcome-unknown", Exit.FAILURE),
        ("no-quorum", True, "no-quorum", Exit.UNHEALTHY),
    ],
)
def test_error_of_a_request(capsys, code, in_doubt, reported, exit_code):
    assert _report(CorgiError(code, in_doubt=in_doubt), ["mirror"]) == exit_code
    assert f"[{reported}]" in capsys.readouterr().err
