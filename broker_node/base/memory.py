"""How much memory this process may use."""

import os
from collections.abc import Iterator
from pathlib import Path


def available_bytes(root: Path = Path("/")) -> int:
    """Return the memory of this machine, or the limit of the container if that is smaller."""
    return min((os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), *_cgroup_limits(root)))


def _cgroup_limits(root: Path) -> Iterator[int]:
    """Yield the memory limits of this process's cgroup and of its parents, for v2 and v1."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return  # not Linux
    for line in lines:
        _, controllers, group = line.split(":", 2)
        if not controllers:
            base, name = root / "sys/fs/cgroup", "memory.max"
        elif "memory" in controllers.split(","):
            base, name = root / "sys/fs/cgroup/memory", "memory.limit_in_bytes"
        else:
            continue
        directory = base / group.lstrip("/")
        # In a container, the path can be that of the host. Then only `base` exists, and contains
        # the limit of the container.
        for each in (directory, *directory.parents):
            try:
                limit = (each / name).read_text().strip()
            except OSError:
                continue
            if limit.isdecimal():  # cgroup v2 writes "max" if there is none
                yield int(limit)
