"""The job systems that are compared, and the packages that each needs."""

import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

CORGI, CORGI_THREE, REDIS = "Corgi", "Corgi, 3 nodes", "Redis"
SDK = "Corgi's SDK"
BLOCKING_SDK = f"{SDK}, blocking"


class System(NamedTuple):
    """A client library. ``packages`` are installed in a folder of its own, because the versions of redis conflict."""

    name: str
    adapter: str
    servers: tuple[str, ...]
    packages: tuple[str, ...] = ()

    @property
    def key(self) -> str:
        """Its name on the command line, which Celery's pools share."""
        return "sdk" if self.name.startswith(SDK) else self.name.partition(",")[0].lower()

    def folder(self, root: Path) -> Path:
        return root / "job-systems" / self.key

    def versions(self, root: Path) -> dict[str, str]:
        """Return the installed versions of its client library and of redis."""
        names = {self.key, "redis", "taskiq_redis"}
        installed = [path.stem.partition("-") for path in sorted(self.folder(root).glob("*.dist-info"))]
        return {name: version for name, _, version in installed if name in names}

    def install(self, root: Path) -> None:
        """Install the packages unless they are there. Raises CalledProcessError."""
        if self.packages and not self.folder(root).is_dir():
            pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", "install"]
            subprocess.run([*pip, "--target", str(self.folder(root)), *self.packages, "hiredis"], check=True)


_BOTH = (CORGI, REDIS, CORGI_THREE)
SYSTEMS = (
    System(SDK, "Sdk", (CORGI, CORGI_THREE)),
    System(BLOCKING_SDK, "BlockingSdk", (CORGI,)),
    System("arq", "Arq", (REDIS,), ("arq",)),
    System("SAQ", "Saq", (REDIS,), ("saq[redis]",)),
    System("BullMQ", "BullMq", (REDIS,), ("bullmq",)),
    System("Celery, solo", "CelerySolo", _BOTH, ("celery[redis]",)),
    System("Celery, prefork", "CeleryPrefork", _BOTH, ("celery[redis]",)),
    System("Dramatiq", "Dramatiq", _BOTH, ("dramatiq[redis]",)),
    System("Taskiq", "Taskiq", _BOTH, ("taskiq-redis",)),
)
