"""Coverage-guided fuzzing of one target: ``python tests/fuzz/fuzz_with_atheris.py TARGET [folder…] [-option=value…]``.

Requires atheris, which is not a project dependency and must be installed separately. The folders are libFuzzer corpora,
and new inputs are written to the first one. Without a folder, only ``corpus/TARGET`` is read. Options are passed to
libFuzzer, for example ``-max_total_time=60``.

An input that breaks the target is written to ``crash-…`` in the current folder. Rename it and move it to
``corpus/TARGET``, where it becomes a permanent regression test.
"""

import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))


def main(words: list[str]) -> int:
    """Return an exit code if there is nothing to fuzz. Otherwise libFuzzer ends the process."""
    try:
        import atheris
    except ImportError:
        sys.stderr.write("atheris is not installed here\nhint: pip install atheris\n")
        return 2
    with atheris.instrument_imports(include=["corgi"], enable_loader_override=False):
        from fuzz.targets import TARGETS, probe
    if not words or words[0] not in TARGETS:
        sys.stderr.write(f"a target is one of {', '.join(TARGETS)}\n")
        return 2
    target = TARGETS[words[0]]
    with tempfile.TemporaryDirectory() as scratch:
        for number, sample in enumerate(target.samples()):
            (Path(scratch) / f"sample-{number}").write_bytes(sample)
        folders = [word for word in words[1:] if not word.startswith("-")]
        kept = [str(HERE / "corpus" / target.name)] if not folders else []
        found = Path(scratch) / "found"
        found.mkdir()
        atheris.Setup([sys.argv[0], *(words[1:]), *([str(found)] if not folders else []), *kept, scratch],
                      lambda data: probe(target, data))  # fmt: skip
        atheris.Fuzz()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
