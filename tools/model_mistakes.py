"""Mutation testing of the models: they must catch the bugs in `model_mistakes.toml`, one at a time in a copy.

    python -m tools.model_mistakes            # all of them
    python -m tools.model_mistakes outcomes   # those whose description contains one of these words

A model runs the same seeds for each, which must pass without a bug.
It exits with 1 if fewer than nine in ten are caught.
"""

import os
import re
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Sequence
from pathlib import Path

from tools.mistakes import ENOUGH, ROOT, Copy, Mistake

SEEDS = {"jobs": 100, "flows": 30}


def model_mistakes() -> list[Mistake]:
    entries = tomllib.loads((ROOT / "tools" / "model_mistakes.toml").read_text(encoding="utf-8"))["mistake"]
    return [Mistake(**{"noticed_by": "tests/model/jobs"} | entry) for entry in entries]


def model_of(mistake: Mistake) -> str:
    return Path(mistake.noticed_by).name


def first_failure(copy: Copy, model: str) -> str:
    """Return the first seed that fails, with its rule, or "" if all pass."""
    options = [f"--model={model}", "--seed=1", f"--seeds={SEEDS[model]}", "--minutes=60", "--first", "--examples=0"]
    environment = os.environ | {"PYTHONPATH": "src:tests", "PYTHONHASHSEED": "1"}
    command = [sys.executable, "-m", "model", *options]
    done = subprocess.run(command, cwd=copy.root, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    if failure := re.search(r"^seed \d+: .*", done.stdout, re.MULTILINE):
        return failure[0]
    done.check_returncode()
    return ""


def main(words: Sequence[str]) -> int:
    wanted = [mistake for mistake in model_mistakes() if not words or any(word in str(mistake) for word in words)]
    caught = 0
    with tempfile.TemporaryDirectory(prefix="corgi-mistakes-") as folder:
        copy = Copy(Path(folder))
        for model in sorted(set(map(model_of, wanted))):
            if failure := first_failure(copy, model):
                print(f"the model of {model} fails without any mistake: {failure}", file=sys.stderr)
                return 1
        for mistake in wanted:
            with copy.mutated(mistake):
                failure = first_failure(copy, model_of(mistake))
            caught += bool(failure)
            print(f"{mistake}\n    {failure or 'NOT CAUGHT'}", flush=True)
    print(f"{caught} of {len(wanted)} caught")
    return int(caught < ENOUGH * len(wanted))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
