"""Build the manual as a static site. Broken links and anchors fail the build."""

import argparse
import sys
from pathlib import Path

from tools import forwarders, sdk_settings
from tools.manual.pages import write
from tools.manual.site import ROOT, run_generator, stage


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.manual", description=__doc__)
    parser.add_argument("--out", type=Path, default=ROOT / "build" / "manual", help="the site is written to OUT/site")
    parser.add_argument("--serve", action="store_true", help="serve the site on the loopback after building it")
    parser.add_argument("--write", action="store_true", help="only update the generated references and source files")
    arguments = parser.parse_args()
    if arguments.write:
        for path in sdk_settings.write() + forwarders.write() + write(ROOT / "docs"):
            print(f"Updated {path.relative_to(ROOT)}")
        return 0
    stage(arguments.out)
    if status := run_generator(arguments.out, "build", "--strict", "--clean"):
        return status
    print(f"The manual is in {arguments.out / 'site'}")
    return run_generator(arguments.out, "serve") if arguments.serve else 0


if __name__ == "__main__":
    sys.exit(main())
