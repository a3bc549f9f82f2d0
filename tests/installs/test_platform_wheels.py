"""The check of `make wheels`, on a package that has a wheel for only one platform."""

import zipfile
from pathlib import Path

import pytest
from install_support import Sources
from tools import wheels

pytestmark = pytest.mark.integration("git", "package-index")


def test_missing_platforms_are_reported(sources: Sources, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with zipfile.ZipFile(tmp_path / "sample-1.0-py3-none-manylinux_2_17_x86_64.whl", "w") as wheel:
        wheel.writestr("sample-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: sample\nVersion: 1.0\n")
    (tmp_path / "uv.toml").write_text(f"no-index = true\nfind-links = ['{tmp_path}']\n")
    monkeypatch.setenv("UV_CONFIG_FILE", str(tmp_path / "uv.toml"))
    problems = list(wheels.missing_wheels(sources.uv, "sample==1.0 \\\n    --hash=sha256:00\n"))
    assert {problem.split(",")[0] for problem in problems} == {"Linux on ARM", "macOS on ARM"}
    assert len(problems) == 2 * len(wheels.supported_pythons())
