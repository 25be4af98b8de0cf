"""Read kernel counters for processes, disks and the loopback interface. They are available on Linux only."""

import os
import sys
from pathlib import Path

_TICKS = os.sysconf("SC_CLK_TCK") if hasattr(os, "sysconf") else 100
_SECTOR_BYTES = 512  # the kernel's unit, regardless of the disk's sector size
HAS_PROC = sys.platform == "linux"


def process_metrics(pid: int) -> dict[str, float]:
    """Return a process's CPU seconds and anonymous memory in bytes, or an empty dict without /proc."""
    if not HAS_PROC:
        return {}
    home = Path(f"/proc/{pid}")
    fields = (home / "stat").read_text().rpartition(")")[2].split()
    return {
        "cpu_seconds": (int(fields[11]) + int(fields[12])) / _TICKS,
        "rss_anon_bytes": 1024 * _number(home / "status", "RssAnon:"),
    }


def disk_bytes(folder: Path) -> float | None:
    """Return the bytes that all processes have written since boot to the disk that holds ``folder``.

    The per-process counter in /proc is unsuitable: it counts the whole page cache folio around a changed
    byte, which can be 512 KiB.
    """
    device = os.stat(folder).st_dev
    try:
        counts = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
    except OSError:
        return None  # an in-memory file system, or not Linux
    return float(counts[6]) * _SECTOR_BYTES


def loopback_bytes() -> float | None:
    """Return the bytes that all processes have sent over the loopback interface since boot."""
    if not HAS_PROC:
        return None
    for line in Path("/proc/net/dev").read_text().splitlines():
        name, _, counts = line.partition(":")
        if name.strip() == "lo":
            return float(counts.split()[8])
    return None


def _number(path: Path, label: str) -> int:
    for line in path.read_text().splitlines():
        if line.startswith(label):
            return int(line.split()[1])
    return 0
