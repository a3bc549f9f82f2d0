"""What every kind of store must do."""

import errno
import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from backup_support import s3_server
from fake_bucket import fake_bucket, use_dummy_credentials

from corgi.base.batches.objects import Span
from corgi.base.errors import CorgiError
from corgi.server.backup.stores import FolderStore, open_store

pytestmark = pytest.mark.long


def check_contract(store):
    assert not store.exists()
    store.put("a/one", b"0123456789")
    store.put("a/empty", b"")
    store.put("ab/other", b"x")
    assert store.exists()
    assert store.sizes("a") == {"a/one": 10, "a/empty": 0}
    spans = (None, Span(2, 5), Span(8, 20), Span(10, 20), Span(15, 20))
    assert [store.get("a/one", span) for span in spans] == [b"0123456789", b"234", b"89", b"", b""]
    assert store.get("a/empty", Span(0, 5)) == b""

    assert not store.replace("b/owner", b"0", b"1")
    assert store.replace("b/owner", None, b"1")
    assert not store.replace("b/owner", None, b"2")
    assert not store.replace("b/owner", b"0", b"2")
    assert store.replace("b/owner", b"1", b"2")
    assert store.get("b/owner") == b"2"
    assert [one.name for one in store.listing("b")] == ["b/owner"]

    store.delete("a/one")
    store.delete("a/one")
    for span in (None, Span(0, 5)):
        with pytest.raises(CorgiError, match="a/one is missing"):
            store.get("a/one", span)


def check_one_winner(store):
    old = None
    with ThreadPoolExecutor(4) as pool:
        for turn in range(3):
            offers = [b"%d-%d" % (turn, writer) for writer in range(4)]
            won = list(pool.map(store.replace, ["race/owner"] * 4, [old] * 4, offers))
            old = store.get("race/owner")
            assert won == [offer == old for offer in offers]


def test_folder(tmp_path):
    store = open_store(str(tmp_path / "store"))
    check_contract(store)
    check_one_winner(store)


def test_folder_without_links_or_locks(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EOPNOTSUPP, "not supported")

    monkeypatch.setattr(os, "link", refuse)
    monkeypatch.setattr("fcntl.flock", refuse)
    check_contract(FolderStore(str(tmp_path / "store")))


def test_folder_creation_loses_to_a_machine_that_shares_no_locks(tmp_path, monkeypatch):
    link = os.link

    def overtaken(source, target):
        target.write_bytes(b"theirs")
        link(source, target)

    monkeypatch.setattr(os, "link", overtaken)
    store = FolderStore(str(tmp_path))
    assert not store.replace("owner", None, b"ours")
    assert store.get("owner") == b"theirs"


@pytest.mark.parametrize("scheme", ["s3", "gs"])
def test_fake_server(monkeypatch, scheme):
    use_dummy_credentials(monkeypatch)
    with fake_bucket() as bucket:
        bucket.page_size = 1
        store = open_store(f"{scheme}://bucket/prefix?endpoint={bucket.endpoint}")
        check_contract(store)
        check_one_winner(store)
        assert all(key.startswith("prefix/") for key in bucket.objects)


def test_server_that_ignores_conditions_and_ranges(monkeypatch):
    use_dummy_credentials(monkeypatch)
    with fake_bucket() as bucket:
        bucket.conditions = False
        bucket.ranges = False
        check_contract(open_store("s3://bucket", endpoint=bucket.endpoint))


@pytest.mark.integration("seaweedfs")
def test_seaweedfs(tmp_path, monkeypatch):
    use_dummy_credentials(monkeypatch)
    with s3_server(tmp_path / "s3") as endpoint:
        check_contract(open_store("s3://backups/contract", endpoint=endpoint))
