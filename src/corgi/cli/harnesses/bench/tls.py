"""``corgi bench tls``: TLS against plaintext."""

import tempfile
from pathlib import Path

from corgi.cli.exit_codes import Exit
from corgi.cli.harnesses.bench.common import Folder, Repeat, Size, check_repeat
from corgi.cli.output import OutputOption, print_json, print_table
lazy from corgi.lab.bench.publish import PublishOptions
lazy from corgi.lab.bench.target import check_count
lazy from corgi.lab.bench.throughput import ThroughputOptions
lazy from corgi.lab.bench.tls import compare_tls


def tls(
    *,
    size: Size = 1024,
    records: int = 100_000,
    handshakes: int = 1000,
    repeat: Repeat = 5,
    folder: Folder = None,
    output: OutputOption = "table",
) -> int:
    """Compare TLS with plaintext in interleaved runs, then send a burst of handshakes.

    Example: corgi bench tls --repeat 5

    JSON: {"bench", "runs", "throughput_ratio", "p50_added_ms", "handshakes"}

    Parameters
    ----------
    records
        Messages per throughput run. A latency run publishes one hundredth as many.
    handshakes
        How many handshakes start at once.
    """
    bulk, single = ThroughputOptions(size, records), PublishOptions(size=size, records=max(records // 100, 1))
    check_repeat(repeat)
    check_count("handshakes", handshakes, 1, 5000)
    bulk.check()
    if folder is not None:
        folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="corgi-bench-", dir=folder) as place:
        result = compare_tls(Path(place), bulk, single, repeat, handshakes)
    if output == "json":
        print_json({"bench": "tls", **result})
        return Exit.OK
    burst = result["handshakes"]
    rows = [
        ("throughput, TLS / plaintext", result["throughput_ratio"]),
        ("added p50 latency, ms", result["p50_added_ms"]),
        (f"{burst['answered']:,} of {handshakes:,} handshakes answered, s", burst["seconds"]),
        ("leader changes during them", burst["leader_changes"]),
    ]
    print_table(("figure", ">value"), rows)
    return Exit.OK
