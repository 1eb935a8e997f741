"""The first line of each report: the machine that has produced its figures."""

import os
import platform
import statistics
import sys
import sysconfig
import tempfile
import time
from pathlib import Path
from typing import Final

SYNCS: Final = 21
PAGE: Final = b"x" * 4096


def print_hardware(directory: str | Path | None = None, *, is_json: bool = False) -> None:
    """`directory` is on the disk that the benchmark uses. Beside a report in JSON, the line goes to standard error."""
    memory_gb = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 1e9
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    print(
        f"hardware: {_cpu_model()}, {cores} cores, {memory_gb:.0f} GB of memory, fsync {_fsync_ms(directory):.2f} ms;",
        f"load {os.getloadavg()[0]:.1f}; {platform.system()} {platform.machine()},",
        f"Python {platform.python_version()} ({_python_build()})",
        file=sys.stderr if is_json else sys.stdout,
        flush=True,
    )


def _python_build() -> str:
    """How the interpreter was compiled. An optimized one runs a broker about a fifth faster."""
    if "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or ""):
        return "optimized build"
    if "deb_system" in sysconfig.get_scheme_names():
        return "Debian's optimized build"  # Its packaging optimizes without that option.
    return "build without optimizations"


def _cpu_model() -> str:
    file = Path("/proc/cpuinfo")
    lines = file.read_text().splitlines() if file.exists() else []
    models = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return models[0] if models else platform.processor() or platform.machine()


def _fsync_ms(directory: str | Path | None) -> float:
    """The median time to append one page durably."""
    times_s = []
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        for _ in range(SYNCS):
            started_s = time.perf_counter()
            file.write(PAGE)
            os.fsync(file.fileno())
            times_s.append(time.perf_counter() - started_s)
    return 1000 * statistics.median(times_s)
