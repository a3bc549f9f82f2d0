"""The kernel's boot id, which shows whether the machine has rebooted since the node last ran."""

from __future__ import annotations

from pathlib import Path

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def kernel_boot_id(path: Path = BOOT_ID) -> str:
    """Return the id of the current boot, or "" if the platform has none."""
    try:
        return path.read_text(encoding="ascii", errors="replace").strip()[:64]
    except OSError:
        return ""
