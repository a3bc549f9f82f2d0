"""Each installation in the manual runs the first example of its guide, with nothing else in its environment."""

from collections.abc import Iterator

import first_examples
import pytest
from install_support import FOLDERS, Installation, extras_of

from distribution_support import run

pytestmark = pytest.mark.integration("git", "package-index")


def extras() -> Iterator[object]:
    for distribution in FOLDERS:
        for extra in extras_of(distribution):
            marks = [pytest.mark.integration("seaweedfs")] if extra == "s3" else []
            yield pytest.param(distribution, extra, marks=marks)


@pytest.mark.parametrize("source", ["checkout", "wheel", "git"])
def test_client_runs_the_first_example(installation: Installation, source: str, corgi_embedded) -> None:
    installation.pip_install(installation.sources.requirement("corgi-client", source))
    first_examples.sdk(installation, corgi_embedded.servers)
    assert not (installation.bin / "corgi").exists()


@pytest.mark.parametrize("source", ["wheel", "git"])
def test_server_runs_the_first_example(installation: Installation, source: str) -> None:
    installation.pip_install(installation.sources.requirement("corgi-mq", source))
    first_examples.dev_cluster(installation)


def test_production_installation_needs_only_pinned_packages(installation: Installation) -> None:
    installation.pip_install("--require-hashes", "-r", installation.sources.checkout / "requirements.txt")
    report = installation.pip("install", "--no-compile", installation.sources.requirement("corgi-mq", "checkout", "s3"))
    assert "Installing collected packages: corgi-mq\n" in report
    first_examples.dev_cluster(installation)


@pytest.mark.parametrize("source", ["wheel", pytest.param("git", marks=pytest.mark.campaign)])
@pytest.mark.parametrize(("distribution", "extra"), list(extras()))
def test_extra_runs_the_first_example(
    installation: Installation, distribution: str, extra: str, source: str, corgi_embedded
) -> None:
    installation.uv_install(installation.sources.requirement(distribution, source, extra))
    first_examples.OF_EXTRA[extra](installation, corgi_embedded.servers)


@pytest.mark.parametrize("removed", FOLDERS)
def test_uninstalling_one_of_both_is_explained(installation: Installation, removed: str) -> None:
    wheels = {name: installation.sources.requirement(name, "wheel") for name in FOLDERS}
    installation.uv_install(*wheels.values())
    installation.run("python", "-c", "import corgi.cli")
    installation.pip("uninstall", "--yes", removed)

    failure = run(installation.bin / "python", "-c", "import corgi", cwd=installation.folder).stderr
    assert "ImportError: Files of Corgi are missing" in failure
    assert "pip uninstall corgi-client corgi-mq" in failure

    installation.pip("uninstall", "--yes", *FOLDERS)
    installation.uv_install(wheels["corgi-client"])
    installation.run("python", "-c", "import corgi; corgi.connect")
