"""The lasting faults: their parts, the checks of the cluster's reaction, and a real run of each."""

import errno
import json
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from corgi.cli.exit_codes import Exit
from corgi.cli.main import main
from corgi.lab.chaos.conductor import ChaosOptions
from corgi.lab.chaos.lasting_faults import LASTING_FAULTS
from corgi.lab.chaos.lasting_kinds import flapping_groups, is_reported
from corgi.lab.chaos.process_faults import host_name, resolve, unread_output

LEAK = """
import os
from corgi.lab.chaos.process_faults import leaking_descriptors
with leaking_descriptors():
    try:
        os.pipe()
    except OSError as error:
        print(error.errno)
os.pipe()
"""


def test_leak_takes_all_descriptors_and_returns_them() -> None:
    done = subprocess.run([sys.executable, "-c", LEAK], capture_output=True, text=True, check=True)
    assert int(done.stdout) == errno.EMFILE


def test_unread_output_blocks_a_writer_and_loses_nothing(tmp_path: Path) -> None:
    with (tmp_path / "log").open("ab", buffering=0) as log:
        with unread_output(log.fileno()):
            pipe = os.dup(log.fileno())

            def write() -> None:
                os.write(pipe, b"during ")
                os.close(pipe)

            writer = threading.Thread(target=write)
            writer.start()
            writer.join(0.05)
            assert writer.is_alive()
        log.write(b"after")
    assert (tmp_path / "log").read_bytes() == b"during after"


def test_only_the_names_of_sound_nodes_resolve() -> None:
    name = host_name(2, "127.0.0.1")
    assert resolve((3,), name, 7450, type=socket.SOCK_STREAM)[0][4] == ("127.0.0.1", 7450)
    with pytest.raises(socket.gaierror, match="injected"):
        resolve((2,), name, 7450)


def test_report_must_name_the_node_and_the_cause() -> None:
    stalled = {"code": "link-stalled", "text": "data from node 1 reaches node 2 slowly"}
    cut_off = {"code": "node-cut-off", "text": "node 1 is cut off from nodes 2, 3"}
    assert is_reported(LASTING_FAULTS["stalled-data"], 1, [stalled, cut_off])
    assert not is_reported(LASTING_FAULTS["stalled-data"], 2, [stalled, cut_off])
    assert not is_reported(LASTING_FAULTS["stalled-data"], 1, [stalled])
    assert not is_reported(LASTING_FAULTS["mute"], 1, [stalled, cut_off])


@pytest.mark.parametrize(
    ("leaders", "flaps"), [([2], False), ([2, 3], False), ([1, 2], False), ([2, 1], True), ([2, 3, 2], True)]
)
def test_flapping_is_a_return_or_a_third_change(leaders: list[int], flaps: bool) -> None:
    assert flapping_groups(1, [(7, leader) for leader in leaders]) == [7] * flaps


def test_lasting_faults_need_a_request_and_three_nodes(tmp_path: Path) -> None:
    assert not LASTING_FAULTS.keys() & {kind.name for kind in ChaosOptions(tmp_path, 1).kinds}
    assert not ChaosOptions(tmp_path, 1, nodes=2, faults=tuple(LASTING_FAULTS)).kinds


RELATIVE = ("crawling-disk", "starved-cpu")  # these are recognised only if the other nodes are much faster


@pytest.mark.campaign
@pytest.mark.long
@pytest.mark.parametrize("network", ["auto", "proxies"])
@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=[pytest.mark.alone] if kind in RELATIVE else []) for kind in LASTING_FAULTS]
)
def test_cluster_routes_around(kind: str, network: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    words = ["chaos", "--seconds", "1", "--seed", "1", "--faults", kind, "--partitions", "3", "--rate", "10"]
    code = main([*words, "--network", network, "--dir", str(tmp_path / "run"), "--output", "json"])
    out, err = capsys.readouterr()
    assert code == Exit.OK, out + err
    assert [fault["kind"] for fault in json.loads(out)["faults"]] == [kind]
