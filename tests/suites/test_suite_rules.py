"""Rules that keep the tests independent of the machine, checked in their source."""

import re
from pathlib import Path
from typing import NamedTuple

import pytest

pytestmark = pytest.mark.long


TESTS = Path(__file__).resolve().parents[1]


class Rule(NamedTuple):
    pattern: str
    example: str
    advice: str
    allowed: tuple[str, ...]  # files and folders


RULES = {
    # Tasks and outages that must last may sleep.
    "sleep": Rule(
        r"time\.sleep\(|from time import .*sleep|Event\(\)\.wait\([^)]",
        "threading.Event().wait(0.1)",
        "wait for the condition with eventually_sync",
        (
            "waiting.py",
            "identity_provider.py",
            "contract/apps/",
            "contract/contract_fleet.py",
            "contrib/celery_tasks.py",
            "contrib/test_task_adapters.py",
        ),
    ),
    "polling": Rule(
        r"noqa: ASYNC110|deadline = time\.monotonic\(\)|def (eventually|wait_until)\(",
        "deadline = time.monotonic() + 5",
        "use eventually",
        ("waiting.py", "contract/apps/", "kafka/clients/"),
    ),
    "short timeout": Rule(
        r"\nPATIENCE_S = |mark\.timeout\([1-5]?\d?\d\)",
        "@pytest.mark.timeout(60)",
        "use waiting.PATIENCE_S, and the default timeout of a test",
        ("waiting.py", "deploy/chart_client.py", "kafka/clients/"),
    ),
    "skip": Rule(
        r"pytest\.(skip|importorskip)\(|skipif\((?!.*needs Celery \d)",
        "pytest.skip('needs helm')",
        "use pytest.mark.integration",
        (),
    ),
    "cluster": Rule(
        r"LocalCluster[()]",
        "with LocalCluster(options):",
        "use ProcessCluster",
        ("process_cluster.py", "cli/test_dev.py", "server/test_local_cluster.py"),
    ),
    "seed": Rule(r"Random\(\)|default_rng\(\)", "random.Random()", "pass a seed", ()),
}


@pytest.mark.parametrize("rule", RULES.values(), ids=RULES)
def test_tests_follow_the_rule(rule: Rule) -> None:
    assert re.search(rule.pattern, rule.example)
    violations = [
        f"{name}: {found[0].strip()}"
        for path in sorted(TESTS.rglob("*.py"))
        if not (name := str(path.relative_to(TESTS))).startswith(("suites/", *rule.allowed))
        for found in re.finditer(rule.pattern, path.read_text(encoding="utf-8"))
    ]
    assert not violations, rule.advice
