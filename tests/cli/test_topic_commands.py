"""Output and exit codes of the commands for topics, and the aliases of commands."""

import pytest
from command_support import (
    Shell,
    corgi_fixture,  # noqa: F401 - a fixture
    shared_broker_fixture,  # noqa: F401 - a fixture
    strict_fixture,  # noqa: F401 - a fixture
)

from corgi.cli.exit_codes import Exit


def test_cleanup_groups_are_set_by_flags(corgi: Shell) -> None:
    flags = ("--cleanup", "settled", "--cleanup-group", "a")
    assert corgi.json("topic", "create", "jobs", "--queues", *flags)["config"]["cleanup_groups"] == "a"
    assert corgi.json("topic", "alter", "jobs", *flags, "--cleanup-group", "b")["config"]["cleanup_groups"] == "a,b"


def test_topic_lifecycle(corgi: Shell) -> None:
    assert corgi("topic", "list")[2].startswith("there are no topics")
    made = corgi.json("topic", "create", "orders", "--partitions", "3", "--config", "max_batch_bytes=65536")
    assert made["name"] == "orders"
    assert [partition["partition"] for partition in made["partitions"]] == [0, 1, 2]
    assert made["config"] == {"max_batch_bytes": "65536"}
    code, _, err = corgi("topic", "create", "orders")
    assert code == Exit.FAILURE
    assert "[topic-exists]" in err
    assert corgi("topic", "create", "orders", "--if-not-exists")[0] == Exit.OK
    assert [topic["name"] for topic in corgi.json("topic", "list")] == ["orders"]
    assert len(corgi.json("topic", "alter", "orders", "--partitions", "5")["partitions"]) == 5
    assert corgi.json("topic", "alter", "orders", "--config", "max_batch_bytes=")["config"] == {}
    told = corgi.json("topic", "describe", "orders")
    assert all(
        (partition["start"], partition["end"], partition["leader"]) == (0, 0, 1) for partition in told["partitions"]
    )
    assert corgi.json("topic", "trim", "orders", "--before", "latest")["starts"] == dict.fromkeys("01234", 0)
    assert corgi.json("topic", "trim", "orders", "--before", "0", "--partition", "3")["starts"] == {"3": 0}
    assert "[unknown-partition]" in corgi("topic", "trim", "orders", "--before", "latest", "--partition", "9")[2]
    for wrong in (("--before", "5"), ("--before", "x", "--partition", "0")):
        assert corgi("topic", "trim", "orders", *wrong)[0] == Exit.USAGE
    assert "[offset-out-of-range]" in corgi("topic", "trim", "orders", "--before", "5", "--partition", "3")[2]
    assert corgi.json("topic", "delete", "orders") == {"deleted": "orders"}
    code, _, err = corgi("topic", "describe", "orders")
    assert code == Exit.FAILURE
    assert "[unknown-topic]" in err
    assert "hint: create it: corgi topic create" in err


@pytest.mark.parametrize(
    ("words", "exit_code", "told"),
    [
        (("create", "a b"), Exit.USAGE, "[invalid-topic-name]"),
        (("create", "__meta"), Exit.USAGE, "[invalid-topic-name]"),
        (("create", "x" * 250), Exit.USAGE, "[invalid-topic-name]"),
        (("create", "u", "--partitions", "0"), Exit.USAGE, "[invalid-argument]\nhint: see: corgi topic create --help"),
        (("create", "u", "--partitions", "-1"), Exit.USAGE, "[invalid-argument]"),
        (("create", "u", "--partitions", str(2**31)), Exit.USAGE, "[invalid-argument]"),
        (("create", "u", "--partitions", str(2**63)), Exit.USAGE, "[invalid-argument]"),
        (("create", "u", "--config", "nonsense=1"), Exit.USAGE, "'nonsense'"),
        (("create", "u", "--config", "nonsense"), Exit.USAGE, "is not KEY=VALUE"),
        (("create", "u", "--config", "timeout=1"), Exit.USAGE, "no setting 'timeout'"),
        (("create", "u", "--config", "results=1d"), Exit.USAGE, "no setting 'results'"),
        (("create", "u", "--config", "kind=jobs"), Exit.USAGE, "no setting 'kind'"),
        (("create", "u", "--config", "exist_ok=true"), Exit.USAGE, "no setting 'exist_ok'"),
        (("create", "u", "--colocate-with", "nobody"), Exit.FAILURE, "[unknown-topic]"),
        (("alter", "u"), Exit.USAGE, "no change was requested"),
        (("alter", "u", "--partitions", "2"), Exit.FAILURE, "[unknown-topic]"),
        (("delete", "u"), Exit.FAILURE, "[unknown-topic]\nhint: list the topics: corgi topic list"),
    ],
)
def test_invalid_topic_is_refused(strict: Shell, words: tuple[str, ...], exit_code: Exit, told: str) -> None:
    code, out, err = strict("topic", *words)
    assert (code, out) == (exit_code, "")
    assert told in err
    assert "hint: " in err
