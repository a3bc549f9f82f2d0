"""The programs that the cluster needs, as tools/install-kubernetes.sh installs them."""

import os
import shutil
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# It also keeps the images and their downloads.
FOLDER = Path(os.environ.get("KUBERNETES_PROGRAMS", ROOT / ".programs" / "kubernetes")).resolve()
FROM_SYSTEM = ("buildah", "podman", "debootstrap", "micromamba", "git", "ip", "nsenter", "unshare")
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"


class ClusterError(Exception):
    """A failure of the cluster's setup, with a hint for the user."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(f"error: {message}\nhint: {hint}")


def check_requirements() -> None:
    """Raise ClusterError if this computer cannot run the cluster."""
    if os.geteuid() != 0:
        raise ClusterError("the cluster needs root", "run it as root, preferably in a virtual machine")
    missing = [program for program in FROM_SYSTEM if shutil.which(program) is None]
    if not (FOLDER / "installed").exists():
        missing.append("Kubernetes")
    if missing:
        hint = f"run `sh tools/install-kubernetes.sh {FOLDER}`, which needs micromamba and Debian"
        raise ClusterError(f"these programs are missing: {', '.join(missing)}", hint)


def search_path(folder: Path) -> str:
    """Return a PATH with the programs in ``folder``, and then those of the system."""
    return f"{folder}/conda/bin:{folder}/debian/usr/bin:{SYSTEM_PATH}"
