"""Compare Corgi with the models of its manual, using fresh seeds. Print each kind of failure as a test."""

import argparse
import gc
import secrets
import sys
import time
from collections import Counter
from functools import partial

from model import known_failures, shrinking
from model.choice import MODELS, model_of
from model.real.sites import SITES
from model.runs import STEPS
from model.virtual_site import VirtualSite

INCONCLUSIVE_SHARE_MAX = 0.05


def main():
    options = _parse_arguments()
    gc.freeze()
    gc.set_threshold(100_000)
    avoids = partial(known_failures.is_triggered, allowed=options.known)
    site = SITES.get(options.site, VirtualSite)
    site.patience_s += options.patience
    choices = {"length": options.steps, "forced": options.forced, "without": options.without, "make_site": site}
    ends_at = time.monotonic() + 60 * options.minutes
    failures = Counter()
    totals = Counter()
    _print(f"The first seed is {options.seed}.")
    try:
        for seed in range(options.seed, options.seed + options.seeds):
            if time.monotonic() > ends_at or (failures and options.first):
                break
            gc.collect()  # the threshold makes full collections too rare to free the earlier clusters
            model = _model_of(seed, options)
            run = model.explore(seed, avoids, **choices)
            totals.update(programs=1, steps=len(run.taken), inconclusive=int(not run.is_conclusive))
            if run.failure:
                failures[run.failure.rule] += 1
                _print(f"seed {seed}: {run.failure.rule}")
                if failures[run.failure.rule] <= options.examples:
                    _print(shrinking.describe(shrinking.shrink(run, options.replays)))
    finally:  # also after Ctrl-C
        _print(", ".join(f"{count} {name}" for name, count in totals.items()) + f", {failures.total()} failed")
    return bool(failures) or totals["inconclusive"] > INCONCLUSIVE_SHARE_MAX * totals["programs"]


def _model_of(seed, options):
    if options.model:
        return MODELS[options.model]
    needs_jobs = options.site or options.forced or options.known
    return MODELS["jobs"] if needs_jobs else model_of(seed)


def _parse_arguments():
    parser = argparse.ArgumentParser(prog="make model ARGS=", description=__doc__)
    add = parser.add_argument
    add("--model", choices=MODELS, help="default: jobs for most seeds, and each of the others for some")
    add("--site", choices=SITES, help="run the job model on real processes, through this interface")
    add("--patience", type=float, default=0.0, help="further seconds for which a difference may last")
    add("--seed", type=int, default=secrets.randbelow(10**9), help="the first seed (default: a random one)")
    add("--seeds", type=int, default=10**6, help="the number of programs")
    add("--minutes", type=float, default=10, help="start no program after this time (default: 10)")
    add("--steps", type=int, default=STEPS, help="the length of a program")
    add("--with", dest="forced", nargs="+", default=(), metavar="NAME", help="features and steps for every program")
    add("--without", nargs="+", default=(), metavar="NAME", help="features and steps to leave out")
    add("--known", nargs="+", default=(), choices=known_failures.KNOWN, metavar="NAME", help="known failures to allow")
    add("--first", action="store_true", help="stop at the first failure")
    add("--examples", type=int, default=1, help="how many failures of each rule to shrink and print")
    add("--replays", type=int, default=shrinking.REPLAYS_MAX, help="the limit for shrinking one failure")
    return parser.parse_args()


def _print(text):
    print(text, flush=True)  # noqa: T201


if __name__ == "__main__":
    sys.exit(main())
