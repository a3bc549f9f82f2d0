"""How the console displays values and tasks, and how it labels a lag's trend."""

import time
from collections.abc import Callable

import pytest

from corgi import CorgiError, Message
from corgi.client.admin.groups import GroupDescription, GroupUnit, OldestMessage
from corgi.gateway.console import formats, settings
from corgi.gateway.console.findings import of_cluster
from corgi.gateway.console.formats import client_name
from corgi.gateway.console.lag import GroupLag
from corgi.gateway.console.payloads import HEX_BYTES_MAX, Task, payload, preview, task_of


@pytest.mark.parametrize(
    ("value", "form", "shown"),
    [
        (b'{"n":1.10}', "json", '{\n  "n": 1.10\n}'),
        ("grüß {".encode(), "text", "grüß {"),
        (b"\x00\xffA", "hex", f"0000  {'00 ff 41':47}  ..A"),
        (b"\x08\x01", "hex", f"0000  {'08 01':47}  .."),
    ],
)
def test_a_value_is_shown_in_the_form_that_fits(value: bytes, form: str, shown: str) -> None:
    found = payload(value)
    assert (found.form, "".join(text for _, text in found.parts), found.cut) == (form, shown, False)


def test_members_are_shown_by_the_names_of_their_clients() -> None:
    assert client_name("web-1-4a4713b21a3fc9db, w-06662b18a45c40ab-10000, host-12") == "web-1, w, host-12"


def test_a_long_binary_value_is_cut() -> None:
    value = b"\xff" * (HEX_BYTES_MAX + 1)
    found = payload(value, "json")
    assert (found.form, found.cut, len(found.parts[0][1].splitlines())) == ("hex", True, HEX_BYTES_MAX // 16)
    assert preview(value) == "ff " * 24 + "…"


@pytest.mark.parametrize(
    ("positional", "named", "shown"),
    [(b"(2,)", b"{}", "2"), (b"[2, 3]", b"{'a': 1}", "2, 3, **{'a': 1}"), (b"()", b"{}", "")],
)
def test_a_task_is_shown_by_name_and_arguments(positional: bytes, named: bytes, shown: str) -> None:
    headers = (("task", b"shop.add"), ("id", b"7"), ("argsrepr", positional), ("kwargsrepr", named))
    assert task_of(Message(value=b"\x80", headers=headers)) == Task("shop.add", shown, "7")
    assert task_of(Message(value=b"\x80", headers=headers[1:])) is None


@pytest.mark.parametrize(
    ("label", "member", "seconds", "published", "finished", "oldest"),
    [
        ("Up to date", "w", 20, 0, 50, lambda at: at),
        ("Measuring", "w", 2, 10, 10, lambda at: at),
        ("Steady", "w", 20, 10, 10, lambda at: at),
        ("Catching up", "w", 20, 10, 30, lambda at: at),
        ("Falling behind", "w", 20, 30, 10, lambda at: at),
        ("Stuck on a key", "w", 20, 10, 10, lambda _: 0),
        ("Stalled", "w", 20, 10, 0, lambda _: 0),
        ("No consumers", "", 20, 10, 0, lambda _: 0),
    ],
)
def test_the_trend_of_a_backlog_of_1000_messages(
    label: str, member: str, seconds: int, published: int, finished: int, oldest: Callable[[int], int]
) -> None:
    def described(at: int) -> GroupDescription:
        end, done = 1_000 + published * at, finished * at
        unit = GroupUnit("a", 0, 0, member, 1, oldest(at), done - oldest(at), 0, end, end - done, "", 0)
        return GroupDescription("g", "queues", "stable", 1, 1, (), (unit,), ())

    lag = GroupLag(described(0))
    for at in range(0, seconds + 1, 2):
        first = [OldestMessage("a", 0, oldest(at), oldest(at) * 1000, b"k")] if described(at).lag else []
        lag.record(100.0 + at, described(at), first)
    assert lag.trend.label == label


def test_a_remedy_is_chosen_by_the_code_of_a_finding() -> None:
    findings = [
        {"code": "link-down", "severity": "problem", "text": "any wording: of a later release"},
        {"code": "certificate-expiring", "severity": "warning", "text": "node 1 is unreachable soon: renew it"},
    ]
    assert [one[:3] for one in of_cluster({"findings": findings, "paused": False})] == [
        ("bad", "Any wording: of a later release", "Check the network and the firewall between the two nodes."),
        ("warn", "Node 1 is unreachable soon", "Renew it"),
    ]


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (2 * 86_400 - 5, "in 2 d"),
        (86_400 - 5, "in 1 d"),
        (36 * 3_600, "in 36 h"),
        (-3_590, "1 h ago"),
        (-900, "15 min ago"),
    ],
)
def test_relative_time_is_rounded(seconds: int, text: str) -> None:
    assert formats.ago(int((time.time() + seconds) * 1000)) == text


def test_remedy_keeps_the_case_of_its_command() -> None:
    entry = {"code": "any", "severity": "warning", "text": "the queue is large: corgi topic alter jobs"}
    [finding] = of_cluster({"findings": [entry], "paused": False})
    assert (finding.text, finding.remedy) == ("The queue is large", "corgi topic alter jobs")


@pytest.mark.parametrize(
    ("typed", "stored", "shown"), [("7d", "604800000", "7d"), ("90m", "5400000", "1h30m"), ("-1", "-1", "no limit")]
)
def test_setting_in_milliseconds_is_a_duration(typed: str, stored: str, shown: str) -> None:
    assert settings.parse_value("retention_ms", typed) == stored
    assert settings.shown_value("retention_ms", stored) == shown


@pytest.mark.parametrize("typed", ["7", "604800000", "7 days", "0", "9" * 400 + "d"])
def test_retention_needs_a_valid_duration(typed: str) -> None:
    with pytest.raises(CorgiError, match="retention_ms"):
        settings.parse_value("retention_ms", typed)


def test_lag_in_time_is_unknown_without_the_oldest_message() -> None:
    def described(end: int) -> GroupDescription:
        unit = GroupUnit("a", 0, 0, "", 1, 0, 0, 0, end, end, "", 0)
        return GroupDescription("g", "queues", "stable", 1, 1, (), (unit,), ())

    lag = GroupLag(described(0))
    assert lag.behind == "0 s"
    lag.record(100.0, described(5), [])
    assert lag.behind == "unknown"
