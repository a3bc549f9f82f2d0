"""``corgi dlq``: grouping, showing and selecting dead letters."""

import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import corgi
from corgi.cli.exit_codes import Exit
from corgi.cli.jobs import dlq
from corgi.cli.main import main
from corgi.testing.plugin import RunningBroker
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

ERRORS = ("no user 1", "no user 22", "no user 3 in \x1b[2J\nthe cache", "disk full")
Run = Callable[..., tuple[int, str, str]]


def look_up_customer(text: str) -> None:
    raise LookupError(text)


@pytest.fixture
def mq(corgi_embedded: RunningBroker) -> Iterator[corgi.sync.Corgi]:
    """A client of a cluster in which letter 0-N has the key keyN and the error ``ERRORS[N]``."""
    with corgi.connect_sync(corgi_embedded.servers) as client:
        client.topics.create("orders", queues=True, partitions=1)
        for number, text in enumerate(ERRORS):
            client.publish(
                "orders", b"\xff\x07order" + b"." * 100 * number, key=f"key{number}", timestamp=1_000 * number + 1
            )
            [job] = client.leases.receive("orders", group="billing", wait=PATIENCE_S)
            with pytest.raises(LookupError) as raised:
                look_up_customer(text)
            client.leases.settle("orders", [corgi.Verdict(job.receipt, "reject", reason=raised.value)])
        yield client


@pytest.fixture
def run(mq: corgi.sync.Corgi, corgi_embedded: RunningBroker, capsys: pytest.CaptureFixture[str]) -> Run:
    def command(verb: str, *words: str) -> tuple[int, str, str]:
        capsys.readouterr()
        code = main(["dlq", verb, "orders", "billing", *words, "--cluster", corgi_embedded.servers])
        out, err = capsys.readouterr()
        assert not {"\x1b", "\x07"} & set(out + err)
        return code, out, err

    return command


def document(run: Run, *words: str) -> Any:
    code, out, err = run(*words, "-o", "json")
    assert code == Exit.OK, err
    return json.loads(out)


def test_list_shows_one_line_with_key_time_and_value_per_letter(run: Run) -> None:
    heading, *rows = run("list")[1].splitlines()
    assert heading.split() == ["id", "published", "key", "attempts", "error", "value"]
    assert " ".join(rows[0].split()) == r"0-0 1970-01-01T00:00:00.001Z key0 1 LookupError: no user 1 \xff\x07order"
    assert (len(rows), rows[3].rstrip()[-2:]) == (4, ".…")
    assert [one["offset"] for one in document(run, "list", "--error", "no user")] == [0, 1, 2]
    assert run("list", "--error", "nothing like it")[2] == "no unresolved dead letter matches\n"


def test_errors_are_grouped_by_kind(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    first, *others = document(run, "errors")
    kind = first.pop("kind")
    expected = {"pattern": "LookupError: no user …", "count": 2, "oldest_ms": 1, "newest_ms": 1_001, "newest_id": "0-1"}
    assert (first, [one["count"] for one in others]) == (expected, [1, 1])
    assert run("errors")[1].splitlines()[1].split()[:3] == [kind, "2", "0-1"]
    monkeypatch.setattr(dlq, "KINDS_MAX", 1)
    assert [(one["kind"], one["count"]) for one in document(run, "errors")] == [(kind, 2), ("", 2)]


def test_show_prints_the_traceback_as_text(run: Run) -> None:
    out = run("show", "0-2")[1]
    assert "\nkey        key2\n" in out
    assert out.endswith(
        "in look_up_customer\n    raise LookupError(text)\nLookupError: no user 3 in \\x1b[2J\nthe cache\n"
    )
    assert document(run, "show", "0-3")["traceback"].endswith("LookupError: disk full")
    code, _, err = run("show", "0-9")
    assert (code, "no unresolved dead letter with the ID 0-9 [not-found]" in err) == (Exit.FAILURE, True)


@pytest.mark.parametrize(("verb", "field"), [("retry", "retried"), ("replay", "replayed"), ("drop", "dropped")])
def test_an_action_selects_one_letter_or_one_kind_of_error(run: Run, mq, verb: str, field: str) -> None:
    kind = document(run, "errors")[0]["kind"]
    assert document(run, verb, "--kind", kind, "--error", "disk") == {field: 0}
    assert document(run, verb, "--id", "0-3") == {field: 1}
    assert document(run, verb, "--kind", kind) == {field: 2}
    assert [one["offset"] for one in document(run, "list")] == [2]
    stats = mq.queues.stats("orders", group="billing")
    assert (stats.ready, stats.dead) == (0 if verb == "drop" else 3, 1)


def test_a_mistaken_selection_never_means_all(run: Run) -> None:
    assert run("drop", "--error", "")[0] != Exit.OK
    assert run("drop", "--id", "")[0] != Exit.OK
    assert document(run, "drop", "--kind", "") == {"dropped": 0}
    code, _, err = run("drop", "--id", "0-0", "--id", "0-77")
    assert (code, "1 letter resolved, but there is no unresolved dead letter with the ID 0-77" in err) == (
        Exit.FAILURE,
        True,
    )
    assert len(document(run, "list")) == 3
