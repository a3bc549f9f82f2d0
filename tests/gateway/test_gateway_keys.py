"""The gateways' key file, its commands, and the form of access keys."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi import CorgiError
from corgi.base.auth.tokens import token_text
from corgi.cli.main import main
from corgi.gateway.sqs import keys
from corgi.gateway.sqs.keys import GatewayKey

KEY = GatewayKey(bytes(range(32)))
TOKEN = token_text(bytes(32))


@given(st.binary(min_size=32, max_size=32))
def test_an_access_key_holds_its_token(random_part: bytes) -> None:
    issued = KEY.issue(token_text(random_part))
    assert KEY.open(issued.id) == issued
    assert re.fullmatch(r"[A-Z0-9]{16,128}", issued.id)  # IAM's bounds
    assert issued.secret.isalnum()  # it needs no escaping in a URL
    assert random_part.hex().upper() not in issued.id
    assert issued.secret not in repr(issued)
    assert issued.token not in repr(issued)


def test_issued_access_keys_stay_valid_in_later_releases() -> None:
    id_ = "CORGIC0BB23C837FA895A6AAC6184DB13A62E0A95C82B7AD81113E2830DBB"
    id_ += "8F49864C9E604DBDD8B5AACCA0E4D3FDE0CBCC545D6CA50C"
    assert KEY.open(id_) == (id_, "c3b7f338784074458a18e9784594b7e673e1f01cda804d7b639ec30f7b9f5514", TOKEN)


def test_a_changed_id_is_unknown() -> None:
    id_ = KEY.issue(TOKEN).id
    changed = [id_[:at] + ("1" if id_[at] == "0" else "0") + id_[at + 1 :] for at in range(len(id_))]
    assert not any(map(KEY.open, [*changed, id_.lower(), id_[:-2], f"{id_}00", f"{id_}\n", ""]))
    assert GatewayKey(bytes(32)).open(id_) is None


@pytest.mark.parametrize("form", ["{}", "{}\n", "\ufeff{}\r\n", "\n  {} \n\n"])
def test_a_key_file_may_come_from_an_editor(tmp_path: Path, form: str) -> None:
    (tmp_path / "keys").write_bytes(form.format(KEY.line.upper()).encode())
    assert [key.id for key in keys.read_keys(tmp_path / "keys")] == [KEY.id]


@pytest.mark.parametrize(
    "content",
    ["", "\n", KEY.line[:-2], KEY.line * 2, f"{KEY.line}\n\udcff", f"{KEY.line}\n" * 101, KEY.line + "\n" * 70_000],
    ids=range(7),
)
def test_an_invalid_key_file_is_neither_quoted_nor_replaced(tmp_path: Path, content: str) -> None:
    file, data = tmp_path / "keys", content.encode(errors="surrogateescape")
    file.write_bytes(data)
    with pytest.raises(CorgiError) as caught:
        keys.add_key(file)
    assert (caught.value.code, file.read_bytes()) == ("invalid-configuration", data)
    assert KEY.line[:16] not in caught.value.message


def test_a_full_key_file_takes_no_more(tmp_path: Path) -> None:
    (tmp_path / "keys").write_text(f"{KEY.line}\n" * keys.KEYS_MAX)
    with pytest.raises(CorgiError, match="limit"):
        keys.add_key(tmp_path / "keys")


def test_the_commands_rotate_the_key_of_a_new_cluster(tmp_path: Path, monkeypatch, capsys) -> None:
    def cluster(*words: str, exit_code: int = 0) -> Any:
        assert main(["cluster", *words, "--output", "json"]) == exit_code
        return json.loads(capsys.readouterr().out or "null")

    monkeypatch.chdir(tmp_path)
    file = Path(cluster("init", "--nodes", "gateway")["gateway_keys"])
    [old] = cluster("gateway-keys", "list")
    cluster("gateway-keys", "remove", old["id"], exit_code=2)
    [kept, new] = cluster("gateway-keys", "add")
    assert (kept, new["issues"]) == (old | {"issues": False}, True)
    cluster("gateway-keys", "remove", "ABSENT", exit_code=2)
    assert cluster("gateway-keys", "remove", old["id"].lower(), "--gateway-keys", str(file)) == [new]
    assert file.stat().st_mode & 0o777 == 0o600
    assert main(["cluster", "gateway-keys", "list"]) == 0
    shown = capsys.readouterr().out
    assert (new["id"] in shown, file.read_text().strip() in shown) == (True, False)
