"""CPU time for each operation of many features and interfaces, at one size and at ten times that size.

    python benchmarks/wide.py [--only NAME] [--scale 1] [--seconds 900] [--json FILE] [--profile TEXT]

Each case starts a new `corgi dev` node on free loopback ports for each size, and measures several rows. A row has the
user and system time of the client, the node and the gateway, divided by its operations. "growth" is the larger size's
figure divided by the smaller one's: 1 is linear, and 10 is quadratic. A row that ends in "/call" is one call beside
that much stored data, so 10 there means that the call reads all of it. The last column has the peak memory of the
client and the node so far.

`--only` selects the cases whose names start with NAME, separated by commas. `--profile` runs only the larger size,
and prints the busiest functions of the rows that contain TEXT; it needs py-spy. On a busy machine, CPU times are
inflated, and so is any row with little work. Run it on Linux with Corgi's own Python, and the `dev` extra. It uses
only documented calls.
"""

import argparse
import asyncio
import collections
import json
import logging
import os
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import aiohttp
from operations import adapters, apps, commands, flows, gateways, kafka, messages, outbox, sizes  # noqa: F401 - they add their cases
from operations.bench import CASES, Bench

import corgi


def measure(options: argparse.Namespace) -> None:
    async def run(bench: Bench) -> None:
        async with corgi.connect(connect_timeout=30) as mq, aiohttp.ClientSession() as bench.session:
            await bench.http("GET", "/v1/topics")  # the gateway's first request loads its code
            await CASES[options.only][0](bench, mq, options.size)

    logging.basicConfig(filename=os.devnull)  # warnings are formatted, as in production
    for name in [name for name in os.environ if name.startswith(("CORGI_", "AWS_"))]:
        del os.environ[name]
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    with tempfile.TemporaryDirectory() as folder:
        bench = Bench(options, Path(folder))
        bench.start()
        late = threading.Timer(
            options.seconds, lambda: (print("out of time", file=sys.stderr), bench.stop(), os._exit(1))
        )
        late.daemon = True
        late.start()
        try:
            asyncio.run(run(bench))
        finally:
            bench.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--corgi", type=os.path.abspath, default=Path(sys.executable).with_name("corgi"))
    parser.add_argument("--only", default="", help=", ".join(CASES))
    parser.add_argument("--scale", type=float, default=1, help="a factor for all sizes")
    parser.add_argument("--seconds", type=float, default=900, help="the time limit of one case at one size")
    parser.add_argument("--json", help="a file to which each row is appended")
    parser.add_argument("--profile", default="")
    parser.add_argument("--size", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.size:
        measure(options)
        return
    print(f"{'µs of CPU':46}{'at N':>12}{'at 10 N':>13}{'growth':>7}  {'client, node, gateway at 10 N':32}MiB")
    failed = False
    for name, (_, size) in CASES.items():
        if not name.startswith(tuple(options.only.split(","))):
            continue
        size, rows = max(int(size * options.scale), 1), collections.defaultdict(dict)
        for factor in (10,) if options.profile else (1, 10):
            words = [*sys.argv, "--only", name, "--size", str(size * factor)]
            done = subprocess.run([sys.executable, *words], stdout=subprocess.PIPE, text=True, check=False)
            failed |= done.returncode != 0
            for row in map(json.loads, done.stdout.splitlines()):
                rows[row["row"]][factor] = row
        print(f"{name}: N = {size:,}, load average {os.getloadavg()[0]:.1f}")
        for row, both in rows.items():
            small, large = (sum(both[factor]["us"]) if factor in both else float("nan") for factor in (1, 10))
            parts = ", ".join(f"{one:,.0f}" for one in both.get(10, {}).get("us", ()))
            memory = ", ".join(map(str, both.get(10, {}).get("mib", ())))
            print(f"  {row:44}{small:12,.1f}{large:13,.1f}{large / (small or 1):7.1f}  {parts:32}{memory}", flush=True)
            if options.json:
                with open(options.json, "a") as file:
                    print(json.dumps({"case": name, "size": size, "row": row, **both}), file=file)
    sys.exit(failed)


if __name__ == "__main__":
    main()
