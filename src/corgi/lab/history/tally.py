"""Counts of the cases that each check has judged or excused, which show whether a clean result means anything."""

from collections import Counter


class Tally:
    """The cases of all checks, by the name of the check.

    A case is one fact that could violate the check, such as a message or a vote. It is either judged or excused.

    Attributes:
        judged: The cases to which the check applied its rule.
        excused: The cases that an exemption covered, by the name of the exemption.
    """

    __slots__ = ("excused", "judged")

    def __init__(self) -> None:
        self.judged: Counter[str] = Counter()
        self.excused: dict[str, Counter[str]] = {}

    def judge(self, check: str, cases: int = 1) -> None:
        self.judged[check] += cases

    def excuse(self, check: str, exemption: str, cases: int = 1) -> None:
        if cases:
            self.excused.setdefault(check, Counter())[exemption] += cases

    def fails(self, check: str, broken: object, exemption: str = "") -> bool:
        """Count one case, and return whether it is a violation. An ``exemption`` is used only if it is ``broken``."""
        if broken and exemption:
            self.excuse(check, exemption)
            return False
        self.judged[check] += 1
        return bool(broken)

    def excused_cases(self, check: str) -> int:
        return sum(self.excused.get(check, {}).values())
