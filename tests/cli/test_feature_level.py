"""How feature levels are reported to users."""

import pytest

from corgi.base.ids import NodeId
from corgi.cli.operations.feature_level import describe_level
from corgi.client.admin.health import survey_level
from corgi.client.messages import NodeDescription
from corgi.wire.messages import StatusReply

NODES = [NodeDescription(number, "127.0.0.1", 7449 + number, "", connected=True) for number in (1, 2)]


def reply(number: int, *, known: int = 2, noted: int = 1, level: int = 1, rises_in_s: float = -1.0) -> StatusReply:
    told = {"feature_level_known": known, "feature_level_noted": noted, "feature_level": level}
    gauges = {**told, "feature_level_rises_in_s": rises_in_s} if known > 1 else {}  # 0.1.0 reports none
    return StatusReply("c", NodeId(number), "corgi", 1.0, True, (), (), gauges)


@pytest.mark.parametrize(
    ("replies", "words"),
    [
        (
            [reply(1), reply(2, known=1)],
            "uses feature level 1; level 2 is waiting for node 2 to be upgraded and reachable",
        ),
        ([reply(1)], "is waiting for node 2 to be upgraded and reachable"),
        (
            [reply(1, rises_in_s=7300), reply(2, rises_in_s=8000)],
            "level 2 activates automatically in 2 h; to activate it now: corgi",
        ),
        ([reply(1, noted=2), reply(2, noted=2)], "level 2 is being activated"),
        ([reply(1, noted=2, level=2), reply(2, noted=2, level=2)], "the cluster uses feature level 2"),
        ([reply(1, known=1), reply(2, known=1)], "the cluster uses feature level 1"),
    ],
)
def test_cluster_reports_what_blocks_its_feature_level(replies: list[StatusReply], words: str) -> None:
    assert words in describe_level(survey_level(NODES, replies))
