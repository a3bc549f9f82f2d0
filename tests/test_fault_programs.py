"""The runner of the fault programs, with small programs of our own."""

import pytest
from tools import fault_programs


@pytest.mark.parametrize(("exit_code", "expected"), [(0, 0), (1, 1), (2, 1)])
def test_every_program_must_pass(tmp_path, capsys, exit_code, expected):
    (tmp_path / "first-fault.py").write_text(f"raise SystemExit({exit_code})")
    (tmp_path / "second-fault.py").write_text("import sys; assert sys.argv[1].endswith('corgi')")
    (tmp_path / "shared_module.py").write_text("raise SystemExit(1)")
    assert fault_programs.main(tmp_path) == expected
    assert f"{2 - expected} of 2 programs have passed" in capsys.readouterr().out


def test_missing_folder_fails(tmp_path):
    assert fault_programs.main(tmp_path / "absent") == 1


def test_program_that_hangs_fails(tmp_path, monkeypatch):
    monkeypatch.setattr(fault_programs, "LIMIT_S", 0.0)
    (tmp_path / "hanging-fault.py").write_text("import signal; signal.pause()")
    assert fault_programs.main(tmp_path) == 1
