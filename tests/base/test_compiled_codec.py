"""The import fails with a remedy if aiokafka's private codec is missing or has changed."""

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from corgi.base.batches import compiled_codec


class SwappedParameters(compiled_codec.encoder):
    def append(self, offset, timestamp, value, key, headers):
        return super().append(offset, timestamp, key, value, headers)


class NewParameter(compiled_codec.encoder):
    def append(self, offset, timestamp, key, value, headers, added):
        return super().append(offset, timestamp, key, value, headers)


@pytest.mark.parametrize(("builder", "problem"), [(SwappedParameters, "unexpected"), (NewParameter, "TypeError")])
def test_changed_codec_is_refused(monkeypatch: pytest.MonkeyPatch, builder: type, problem: str) -> None:
    changed = SimpleNamespace(**vars(compiled_codec._codec) | {"DefaultRecordBatchBuilder": builder})
    monkeypatch.setattr(compiled_codec, "_load", lambda: changed)
    with pytest.raises(ImportError, match=f"{problem}.*Install another version of aiokafka"):
        compiled_codec._load_checked()


@pytest.mark.long
def test_missing_codec_names_the_remedy(tmp_path: Path) -> None:
    (tmp_path / "aiokafka").mkdir()
    (tmp_path / "aiokafka" / "__init__.py").touch()
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), *filter(None, sys.path)])}
    command = [sys.executable, "-c", "import corgi.base.records"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert "unusable (ModuleNotFoundError" in done.stderr
    assert "Install another version of aiokafka" in done.stderr
