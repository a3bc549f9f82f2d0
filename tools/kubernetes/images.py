"""The cluster's images, as archives. An image of Corgi is built again only if its source has changed."""

import hashlib
import io
import json
import platform
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

from tools.kubernetes.programs import FOLDER, ROOT, ClusterError

PAUSE = "localhost/pause:1"
CHECKOUT = "localhost/corgi:checkout"
# The previous release, from which a cluster can be rolled.
RELEASE = "localhost/corgi:0.11.0"
RELEASE_COMMIT = "e3901b5b"

_SOURCES = ("deploy/Containerfile", "pyproject.toml", "requirements.txt", "src")
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
# The namespaces end the processes and the mounts of an interrupted build.
_CONTAINED = ("unshare", "--pid", "--mount-proc", "--kill-child")
_ARCHIVES = FOLDER / "images"
_DOWNLOADS = FOLDER / "downloads"


def build_all() -> dict[str, Path]:
    """Return the archive of each image."""
    _ARCHIVES.mkdir(exist_ok=True)
    return {PAUSE: _build_pause(), RELEASE: _build_corgi("release", RELEASE_COMMIT), CHECKOUT: build_checkout()}


def build_checkout() -> Path:
    """Return the checkout's image. It includes uncommitted changes, except untracked files."""
    return _build_corgi("checkout", _git("stash", "create") or "HEAD")


def _build_corgi(name: str, commit: str) -> Path:
    digest = hashlib.sha256(_git("ls-tree", commit, *_SOURCES).encode()).hexdigest()
    archive = _ARCHIVES / f"{name}-{digest[:12]}.tar"
    if archive.exists():
        return archive
    for outdated in _ARCHIVES.glob(f"{name}-*.tar"):
        outdated.unlink()
    for interrupted in _DOWNLOADS.glob("run.*"):
        shutil.rmtree(interrupted)
    log = _ARCHIVES / f"{name}.log"
    print(f"building the {name}'s image, which takes a few minutes", file=sys.stderr)
    with log.open("wb") as output:
        command = [*_CONTAINED, "bash", str(ROOT / "tools/build-image.sh"), str(_DOWNLOADS), commit, str(archive)]
        if subprocess.run(command, stdout=output, stderr=output, check=False).returncode:
            raise ClusterError(f"the {name}'s image could not be built", f"see {log}")
    return archive


def _build_pause() -> Path:
    """Build the image of the process that holds a pod's namespaces, in the format of `docker save`."""
    layer = _tar({"sleep": (FOLDER / "debian/bin/busybox").read_bytes()})
    config = {
        "architecture": _ARCHITECTURES[platform.machine()],
        "os": "linux",
        "config": {"Entrypoint": ["/sleep", "365d"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [PAUSE], "Layers": ["layer.tar"]}]
    files = {"layer.tar": layer, "config.json": json.dumps(config).encode()}
    files["manifest.json"] = json.dumps(manifest).encode()
    archive = _ARCHIVES / "pause.tar"
    archive.write_bytes(_tar(files))
    return archive


def _tar(files: dict[str, bytes]) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            entry.mode = 0o755
            archive.addfile(entry, io.BytesIO(content))
    return packed.getvalue()


def _git(*arguments: str) -> str:
    done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ClusterError(f"git failed: {done.stderr.strip()}", "use a clone with the whole history")
    return done.stdout.strip()
