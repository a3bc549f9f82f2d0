"""Only ``broker/queues/endings`` builds the ending of a job (ADR 89)."""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

from corgi import broker
from corgi.base.jobs.settlements import Cause

BROKER = Path(broker.__file__).parent
ENDINGS = "queues/endings.py"
OTHER_CAUSES = {Cause.CONSUMER, Cause.RUN_NOW, Cause.TIMED_LEASE, Cause.WAKE_UP, Cause.NOTHING_TO_DELIVER}
# A settlement with such a cause that belongs to a consumer's verdict.
OTHER_SETTLEMENTS = {
    ("queues/settlement/dead_letters.py", "RETENTION"),  # the message was deleted before its letter was written
}


def endings_in(text: str) -> Iterator[str]:
    """Yield the cause of each settlement that ends jobs, and the name of each call that writes their notices."""
    for call in [node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Call)]:
        name = ast.unparse(call.func).rpartition(".")[2]
        keywords = {keyword.arg: ast.unparse(keyword.value) for keyword in call.keywords}
        if name == "write_for_messages":
            yield name
        if name == "Settlement" and (call.args or "done" in keywords) and "cause" in keywords:
            cause = keywords["cause"].removeprefix("Cause.")
            if Cause.__members__.get(cause) not in OTHER_CAUSES:
                yield cause


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("Settlement(ranges, cause=Cause.PURGE)", ["PURGE"]),
        ("records.Settlement(done=ranges, cause=cause)", ["cause"]),
        ("self._notices.write_for_messages(home, log)", ["write_for_messages"]),
        ("Settlement(ranges, cause=Cause.NOTHING_TO_DELIVER)", []),
    ],
)
def test_handwritten_endings_are_recognised(text, found):
    assert list(endings_in(text)) == found


def test_no_other_module_ends_jobs():
    texts = {path.relative_to(BROKER).as_posix(): path.read_text() for path in BROKER.rglob("*.py")}
    suspects = {name: text for name, text in texts.items() if "Settlement(" in text or "write_for_messages" in text}
    found = {(name, ending) for name, text in suspects.items() if name != ENDINGS for ending in endings_in(text)}
    assert found == OTHER_SETTLEMENTS
