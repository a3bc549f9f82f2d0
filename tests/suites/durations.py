"""The time of the test modules: ``--slowest-modules`` lists the most expensive, and ``--module-times`` records all.

A module's CPU time includes its fixtures, and the child processes that have ended during its tests.
"""

import os
from collections import Counter
from collections.abc import Generator
from pathlib import Path

import pytest

COUNTED_CPU_S = pytest.StashKey[float]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--slowest-modules", type=int, default=0, metavar="N", help="list the N slowest test modules")
    parser.addoption("--module-times", type=Path, metavar="FILE", help="write the time of every test module")


def pytest_collection_finish(session: pytest.Session) -> None:
    session.config.stash[COUNTED_CPU_S] = _cpu_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    cpu_s = _cpu_s()
    report.cpu_s = cpu_s - item.config.stash[COUNTED_CPU_S]
    item.config.stash[COUNTED_CPU_S] = cpu_s
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    cpu_s: Counter[str] = Counter()
    elapsed_s: Counter[str] = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                module = report.nodeid.partition("::")[0]
                cpu_s[module] += getattr(report, "cpu_s", 0.0)  # the report of a crashed worker has none
                elapsed_s[module] += report.duration
    lines = [f"{total_s:7.1f} s CPU {elapsed_s[module]:7.1f} s  {module}" for module, total_s in cpu_s.most_common()]
    if path := config.option.module_times:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
    if config.option.slowest_modules:
        terminalreporter.section(f"slowest modules, of {cpu_s.total():.0f} s CPU in all")
        for line in lines[: config.option.slowest_modules]:
            terminalreporter.line(line)


def _cpu_s() -> float:
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system
