"""Merging the logs of surviving nodes, on folders whose records are written by hand."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from corgi.base.auth.directory import TokenRecord
from corgi.base.cluster.command import encode_value
from corgi.base.cluster.incarnation import FoundingState, Incarnation
from corgi.base.errors import CorgiError
from corgi.base.ids import make_ballot
from corgi.base.ports import LogRecord, RecordKind
from corgi.core.log.record import LogIdentity
from corgi.core.state.metadata.nodes import NodeRecord
from corgi.server.backup.restore import _LogWriter, restoring
from corgi.server.backup.salvage import Salvage
from corgi.server.backup.survivor import Survivor
from corgi.server.runtime.folder import SPOOL, WAL, Folder, read_identity
from corgi.server.runtime.segments import segment_path

pytestmark = pytest.mark.long


CLUSTER, SEGMENT_BYTES, MEMBERS = b"c" * 16, 64 * 1024, (1, 2, 3, 4, 5)
LOW, HIGH = make_ballot(1, 1), make_ballot(2, 2)


def vote(slot: int, time_ms: int, *, ballot: int = LOW, chosen: int = 0, group: int = 0) -> LogRecord:
    """A vote for an empty value, which is recognised by its time."""
    return LogRecord(RecordKind.ACCEPT, group, ballot, slot, chosen, encode_value(time_ms, []))


def folder(path: Path, node: int, *records: LogRecord, incarnation: str = "first") -> Path:
    founding, path = FoundingState(Incarnation(incarnation, MEMBERS)), path / f"node-{node}"
    Folder.bootstrap(path, CLUSTER, node, 2, founders=MEMBERS, segment_bytes=SEGMENT_BYTES, founding=founding).close()
    log = _LogWriter(path / WAL, LogIdentity(CLUSTER, node), SEGMENT_BYTES)
    for record in records:
        log._journal.append(record)
    log.close()
    return path


def salvage(*paths: Path) -> Salvage:
    return Salvage([Survivor(path, MEMBERS, SEGMENT_BYTES) for path in paths])


def reached(found: Salvage, group: int = 0) -> tuple[int, int, int]:
    one = found.groups[group]
    return one.machine.applied, one.machine.log_time_ms, one.dropped


def test_votes_that_are_not_known_as_chosen_are_kept(tmp_path: Path) -> None:
    assert reached(salvage(folder(tmp_path, 1, vote(1, 10), vote(2, 20, chosen=1), vote(3, 30, chosen=1)))) == (
        3,
        30,
        0,
    )


def test_survivors_fill_each_others_gaps_and_the_highest_ballot_wins(tmp_path: Path) -> None:
    one = folder(tmp_path, 1, vote(1, 10), vote(3, 99, chosen=1))
    two = folder(tmp_path, 2, vote(2, 20), vote(3, 30, ballot=HIGH), vote(1, 5, group=1))
    assert reached(salvage(one)) == (1, 10, 2)
    for found in (salvage(one, two), salvage(two, one)):
        assert (reached(found), reached(found, 1)) == ((3, 30, 0), (1, 5, 0))


def test_only_a_node_of_every_majority_proves_that_nothing_is_missing(tmp_path: Path) -> None:
    paths = [folder(tmp_path, node, vote(1, 10)) for node in (1, 2, 3)]
    assert [salvage(*paths[:count]).groups[0].complete for count in (1, 2, 3)] == [False, False, True]


def test_a_damaged_value_comes_from_another_survivor_or_ends_the_log(tmp_path: Path) -> None:
    records = [vote(slot, 1_000_000 + slot, chosen=slot - 1) for slot in (1, 2, 3, 4)]
    one, two = folder(tmp_path, 1, *records), folder(tmp_path, 2, *records[:3])
    segment = segment_path(one / WAL, 1)
    value = bytes(records[1].payload)
    segment.write_bytes(segment.read_bytes().replace(value, value[:-1] + bytes([value[-1] ^ 1])))
    assert reached(salvage(one)) == (1, 1_000_001, 3)
    assert reached(salvage(one, two)) == (4, 1_000_004, 0)


def test_folders_of_different_histories_or_without_the_topics_are_refused(tmp_path: Path) -> None:
    one = folder(tmp_path, 1, vote(1, 10))
    with pytest.raises(CorgiError, match="different histories"):
        salvage(one, folder(tmp_path, 2, vote(1, 10), incarnation="second"))
    with pytest.raises(CorgiError, match="two folders hold node 1"):
        salvage(one, one)
    with pytest.raises(CorgiError, match="no survivor has Paxos group 0"):
        salvage(folder(tmp_path, 3, vote(1, 10, group=1)))


def test_a_rebuilt_folder_keeps_the_spools_and_can_be_recovered_again(tmp_path: Path) -> None:
    paths = [folder(tmp_path, node, vote(1, 10)) for node in (1, 2)]
    for node, path in enumerate(paths, 1):
        (path / SPOOL).mkdir()
        (path / SPOOL / f"g0-1-n{node}.spool").write_bytes(b"frames")
    members = {node: NodeRecord("host", node, ("host", node), bytes(16)) for node in MEMBERS}
    made = []
    for sources in (paths, paths[:1]):
        found = salvage(*sources)
        with restoring(paths[0], replace=True):
            made.append(found.rebuild(paths[0], 1, members, SEGMENT_BYTES)[0])
    assert read_identity(paths[0]).founding.incarnation.replaces == ("first", made[0].id)
    assert len(list((paths[0] / SPOOL).iterdir())) == 2
    view = salvage(paths[0]).groups[0].machine.nodes.view
    assert (tuple(view.nodes), view.policy.replicas) == (MEMBERS, 5)


@pytest.mark.parametrize(("survivors", "waits"), [(2, True), (3, False)])
def test_tokens_wait_for_an_operator_if_a_revocation_may_be_lost(tmp_path: Path, survivors: int, waits: bool) -> None:
    paths = [folder(tmp_path, node, vote(1, 10)) for node in MEMBERS[:survivors]]
    found = salvage(*paths)
    meta, token = found.groups[0].machine, TokenRecord(b"d" * 32, "billing", 0)
    meta.directory = replace(meta.directory, version=1, tokens={token.id: token})
    with restoring(paths[0], replace=True):
        found.rebuild(paths[0], 1, {1: NodeRecord("host", 1, ("host", 1), bytes(16))}, SEGMENT_BYTES)
    assert salvage(paths[0]).groups[0].machine.directory.tokens[token.id].unconfirmed == waits
