"""The plugins, in a small checkout on a machine that has Helm, a git history and the folder ``shared``."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

TESTS = Path(__file__).resolve().parents[1]
SAMPLE = """
import contextlib, os, shutil, subprocess, sys
from pathlib import Path
import pytest
from hypothesis import given, strategies

@pytest.fixture(scope="module")
def helm():
    subprocess.run(["helm"], check=True)

@pytest.fixture(scope="module")
def broken():
    raise AssertionError

def test_bad_program(): subprocess.run(["helm"])
def test_bad_absolute_program(): subprocess.run([Path("../bin/helm").resolve()])
def test_bad_script(): subprocess.run("helm", shell=True, check=True)
def test_bad_fixture(helm): pass
def test_bad_history(): Path(".git/HEAD").read_text()
def test_bad_shared(): os.listdir("../shared")
def test_bad_argument(): subprocess.run(["ls", "../shared"])
def test_bad_skip(): shutil.which("helm") or pytest.skip("needs helm")
def test_bad_root(tmp_path): os.chown(tmp_path, os.getuid() + 1, -1)
def test_bad_root_in_child(): subprocess.run([sys.executable, "-c", "import os; os.chroot('/')"], check=True)

@pytest.mark.skipif(True, reason="needs luck")
def test_bad_skip_marker(): pass

def test_bad_caught():
    with contextlib.suppress(OSError):
        subprocess.run(["helm"])

def test_good_script(): subprocess.run("python -c 'import pytest; print(1)' | grep 1", shell=True, check=True)
def test_good_environment(): assert "CORGI_CLUSTER" not in os.environ

@given(strategies.integers())
def test_good_property(number):
    with open("examples", "a") as file:
        print(number, file=file)

@pytest.mark.integration("helm")
def test_marked(helm): Path(".git/HEAD").read_text()

@pytest.mark.integration("nginx")
def test_missing(broken): pass

@pytest.mark.campaign
def test_slow(): pass
"""


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    files = {
        "bin/helm": "#!/bin/sh\n",
        "shared/data": "",
        "tmp/data": "",
        "checkout/.git/HEAD": "",
        "checkout/pytest.ini": "[pytest]\nmarkers = integration\n campaign\n",
        "checkout/test_sample.py": SAMPLE,
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    (tmp_path / "bin/helm").chmod(0o755)
    return tmp_path / "checkout"


def run(checkout: Path, *arguments: str, **variables: str) -> tuple[dict[str, str], str]:
    """Return the outcome of each test in the order of the run, and the output."""
    inherited = {name: value for name, value in os.environ.items() if not re.match("PYTEST|HYPOTHESIS|CAMPAIGN", name)}
    environment = inherited | variables
    environment |= {
        "PATH": f"{checkout.parent / 'bin'}:{os.environ['PATH']}",
        "TMPDIR": str(checkout.parent / "tmp"),
        "PYTHONPATH": str(TESTS),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_PLUGINS": "suites.isolation,suites.requirements,suites.seeds,suites.selection",
        "CORGI_CLUSTER": "127.0.0.1:1",
    }
    command = [sys.executable, "-m", "pytest", "-v", "--tb=no", *arguments]
    done = subprocess.run(command, cwd=checkout, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode in (0, 1), done.stdout + done.stderr
    return dict(re.findall(r"^test_sample.py::(\w+) (\w+)", done.stdout, re.MULTILINE)), done.stdout


def test_unmarked_tests_cannot_use_the_machine(checkout: Path) -> None:
    outcomes, _ = run(checkout, "-m", "not integration")
    failed = {name for name, outcome in outcomes.items() if outcome in ("FAILED", "ERROR")}
    assert failed == set(re.findall(r"test_bad\w+", SAMPLE))
    assert outcomes.keys() - failed == set(re.findall(r"test_good\w+", SAMPLE))


def test_a_missing_program_skips_before_any_fixture(checkout: Path) -> None:
    outcomes, output = run(checkout, "-m", "integration")
    assert outcomes == {"test_marked": "PASSED", "test_missing": "SKIPPED"}
    assert "needs nginx: install nginx\n    test_sample.py::test_missing" in output


def test_required_program_fails_and_kernel_feature_skips(checkout: Path) -> None:
    needs_root = "@pytest.mark.integration('root')\ndef test_privileged(): pass"  # the PATH has no unshare
    (checkout / "test_sample.py").write_text(SAMPLE + needs_root)
    outcomes, output = run(checkout, "-m", "integration", "--require-programs")
    assert outcomes == {"test_marked": "PASSED", "test_missing": "ERROR", "test_privileged": "SKIPPED"}
    assert "\nMISSING nginx: install nginx\n" in output
    assert "\nSKIPPED needs root" in output


def test_only_a_campaign_has_fresh_seeds(checkout: Path) -> None:
    def draws(**variables: str) -> tuple[list[str], list[str], list[str]]:
        (checkout / "examples").write_text("")
        outcomes, output = run(checkout, "-p", "pytest_randomly", "-k", "property or environment or slow", **variables)
        return list(outcomes), re.findall(r"randomly-seed=\d+", output), (checkout / "examples").read_text().split()

    tests, seed, examples = draws()
    assert draws() == (tests, seed, examples)
    more_tests, fresh_seed, fresh_examples = draws(CAMPAIGN="1")
    assert set(more_tests) - set(tests) == {"test_slow"}
    assert fresh_seed != seed
    assert fresh_examples[:10] != examples[:10]


def test_only_long_modules_with_a_smoke_test_are_imported(checkout: Path) -> None:
    long_module = "import pytest\npytestmark = pytest.mark.long\n"
    (checkout / "test_other.py").write_text(f"{long_module}raise AssertionError")
    tests = "@pytest.mark.smoke('tls')\ndef test_chosen(): pass\ndef test_long(): pass"
    (checkout / "test_sample.py").write_text(long_module + tests)
    outcomes, _ = run(checkout, "-m", "smoke or not long and not integration")
    assert outcomes == {"test_chosen": "PASSED"}


def test_slowest_modules_are_listed(checkout: Path) -> None:
    (checkout / "test_sample.py").write_text("def test_quick(): pass")
    (checkout / "test_other.py").write_text("def test_quick(): pass")
    _, output = run(checkout, "-p", "suites.durations", "--slowest-modules=1")
    assert len(re.findall(r"\d s  test_\w+\.py\n", output)) == 1


def test_missing_release_checks_are_reported(tmp_path: Path) -> None:
    command = ["sh", TESTS.parent / "tools/check-releases.sh", Path(sys.executable).parent]
    missing = subprocess.run([*command, tmp_path / "absent"], capture_output=True, text=True, check=True)
    assert missing.stdout.startswith("SKIPPED")
    empty = subprocess.run([*command, tmp_path], capture_output=True, text=True, check=False)
    assert (empty.returncode, "has no checks" in empty.stderr) == (1, True)


@pytest.mark.integration
def test_release_checks_are_found_and_all_run(tmp_path: Path) -> None:
    listens = "import socket, sys; socket.create_server(('127.0.0.1', 0)).close(); print('ran with', sys.argv[1])"
    differs = "print('DIFF status'); print('ok'); raise SystemExit(255)"
    for release, code in {"first": listens, "broken": differs, "added": listens}.items():
        (tmp_path / release).mkdir()
        (tmp_path / release / "check.py").write_text(code)
    command = ["sh", TESTS.parent / "tools/check-releases.sh", Path(sys.executable).parent, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (1, "FAILED: broken/check.py: DIFF status \n")
    assert done.stdout.count("ran with --corgi") == 2


@pytest.mark.integration
def test_release_check_that_hangs_is_interrupted(tmp_path: Path) -> None:
    (tmp_path / "check.py").write_text("import signal; signal.pause()")
    command = ["sh", TESTS.parent / "tools/check-releases.sh", Path(sys.executable).parent, tmp_path]
    environment = os.environ | {"CHECK_LIMIT_S": "3"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (1, "FAILED: check.py did not end within 3 s\n")


def test_known_issue_expects_only_its_own_failure(checkout: Path) -> None:
    tests = """
import pytest
from suites.known_issues import expect

pytestmark = pytest.mark.known_issue("sample")

def test_open(): expect(1, 2)
def test_fixed(): expect(2, 2)
def test_broken_setup(): assert False
"""
    (checkout / "test_sample.py").write_text(tests)
    _, output = run(checkout, "-p", "suites.known_issues", "-rfx")
    outcomes = {test: outcome for outcome, test in re.findall(r"^(\w+) test_sample.py::(\w+)", output, re.MULTILINE)}
    assert outcomes == {"test_open": "XFAIL", "test_fixed": "FAILED", "test_broken_setup": "FAILED"}


def test_workers_that_collect_in_opposite_orders_agree(checkout: Path) -> None:
    for name in ("sample", "other"):
        record = f"import os; print({name!r}, file=open(os.environ['PYTEST_XDIST_WORKER'], 'a'), flush=True)"
        (checkout / f"test_{name}.py").write_text(f"{record}\ndef test_one(): pass")
    _, output = run(checkout, "-p", "suites.shared_compilation", "-p", "xdist", "-n2")
    assert "2 passed" in output
    imports = [(checkout / worker).read_text().split() for worker in ("gw0", "gw1")]
    assert imports == [["other", "sample"], ["sample", "other"]]


def test_marker_that_a_module_does_not_show_is_refused(checkout: Path) -> None:
    (checkout / "helper.py").write_text("import pytest\nneeds_helm = pytest.mark.integration('helm')")
    (checkout / "test_sample.py").write_text("from helper import needs_helm\n@needs_helm\ndef test_hidden(): pass")
    with pytest.raises(AssertionError, match="test_hidden: its suite would not import this module"):
        run(checkout)


@pytest.mark.parametrize("workers", ["0", "2"])
def test_module_times_include_child_processes(checkout: Path, workers: str) -> None:
    child = "import time\\nwhile time.process_time() < 0.3: pass"
    tests = f"import subprocess, sys\ndef test_child(): subprocess.run([sys.executable, '-c', '{child}'], check=True)"
    (checkout / "test_sample.py").write_text(tests)
    (checkout / "test_other.py").write_text("def test_quick(): pass")
    plugins = ("-p", "suites.durations", "-p", "xdist")
    _, output = run(checkout, *plugins, "-n", workers, "--module-times=times/all.txt")
    assert "2 passed" in output
    cpu_s = {line.split()[-1]: float(line.split()[0]) for line in (checkout / "times/all.txt").read_text().splitlines()}
    assert cpu_s.keys() == {"test_sample.py", "test_other.py"}
    assert cpu_s["test_sample.py"] >= 0.25
