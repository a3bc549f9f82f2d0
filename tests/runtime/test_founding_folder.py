"""The data folder of a node that waits to found a cluster, starts over, or is fenced."""

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from corgi.base import levels
from corgi.base.cluster.incarnation import EARLIER_RELEASE, FoundingState, Incarnation
from corgi.base.errors import CorgiError
from corgi.server.backup.restore import restoring
from corgi.server.runtime import folder as module
from corgi.server.runtime.folder import IDENTITY, SPOOL, Folder, holds_node

CLUSTER, SEGMENT_BYTES = b"c" * 16, 64 * 1024
WAITING = FoundingState(start="if-empty", founders=(1, 2, 3))
FOUND = Incarnation("a" * 32, (1, 2, 3), ((2, "b" * 32),))


def create(path: Path, state: FoundingState = WAITING) -> Folder:
    return Folder.bootstrap(path, CLUSTER, 1, 2, founders=(1, 2, 3), segment_bytes=SEGMENT_BYTES, founding=state)


def test_a_waiting_folder_counts_as_empty_until_it_has_promised(tmp_path: Path) -> None:
    create(tmp_path).close()
    assert not holds_node(tmp_path)
    promised = replace(WAITING, promised=(1, "b" * 32))
    with create(tmp_path) as folder:
        folder.mark_founding(promised)
    assert holds_node(tmp_path)
    with pytest.raises(CorgiError, match="already holds node 1"):
        create(tmp_path)
    with Folder.open(tmp_path, 1) as folder:
        assert folder.founding == promised


def test_a_failed_restore_of_a_waiting_folder_prevents_a_founding(tmp_path: Path) -> None:
    create(tmp_path).close()
    with pytest.raises(CorgiError, match="checksum"), restoring(tmp_path):
        raise CorgiError("backup-damaged", "a pack fails its checksum")
    with pytest.raises(CorgiError, match="restor"):
        create(tmp_path)


@pytest.mark.parametrize("crash", [False, True])
def test_starting_over_leaves_a_new_disk_that_recovers(tmp_path: Path, crash: bool, monkeypatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(5, "the process dies")

    (tmp_path / "other").mkdir()
    with create(tmp_path / "other", replace(WAITING, origin="backup")) as folder:
        (folder.path / SPOOL).mkdir()
        disk = folder.incarnation
        if crash:
            with monkeypatch.context() as patch, pytest.raises(CorgiError):  # noqa: PT012 - the patch must end first
                patch.setattr(module, "_write", fail)
                folder.start_over(FOUND, SEGMENT_BYTES)
        else:
            folder.start_over(FOUND, SEGMENT_BYTES)
    with Folder.open(tmp_path / "other", 1, segment_bytes=SEGMENT_BYTES) as folder:
        assert (folder.recovering, folder.incarnation != disk, (folder.path / SPOOL).exists()) == (True, True, True)
        if not crash:
            assert (folder.founding, folder.level, folder.founders) == (FoundingState(FOUND), levels.FIRST, ())


def test_earlier_releases_refuse_the_format_only_while_there_is_an_incarnation(tmp_path: Path) -> None:
    def stored() -> dict:
        return json.loads((tmp_path / IDENTITY).read_text())

    with create(tmp_path) as folder:
        assert stored()["format"] == 3
        folder.start_over(EARLIER_RELEASE.incarnation, SEGMENT_BYTES)
        assert (stored()["format"], "founding" in stored()) == (1, False)


def test_a_fenced_folder_does_not_open(tmp_path: Path) -> None:
    create(tmp_path, FoundingState(FOUND, fenced=True)).close()
    with pytest.raises(CorgiError) as refused:
        Folder.open(tmp_path, 1)
    assert refused.value.code == "cluster-replaced"
