"""The option ``--slowest-modules``, which lists the test modules that took longest."""

from collections import Counter

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--slowest-modules", type=int, default=0, metavar="N", help="list the N slowest test modules")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if not config.option.slowest_modules:
        return
    seconds: Counter[str] = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.nodeid.partition("::")[0]] += report.duration
    terminalreporter.section("slowest modules, with their fixtures")
    for module, total_s in seconds.most_common(config.option.slowest_modules):
        terminalreporter.line(f"{total_s:7.1f} s  {module}")
