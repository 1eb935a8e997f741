"""The memory of `mq9 backup` and `mq9 restore` at several sizes of the data. Needs Linux.

    python -m bench.backup_memory [--megabytes 500 5000] [--s3 s3://BUCKET/PREFIX]

The memory is the highest sum of RssAnon over a command and its children, so mapped files do not
count. The exit code is 1 if the largest size needs over 20 % more than the smallest one. $TMPDIR
needs three times the largest size. Objects in S3 are not deleted.
"""

import argparse
import os
import shutil
import subprocess
import sys
import time
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from broker_node.storage.interface import Batch, Table
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.records import with_checksum

ROW_BYTES: Final = 20_000
BATCH_ROWS: Final = 500
SAMPLE_S: Final = 0.02
GROWTH_MAX: Final = 1.2


def fill(directory: Path, megabytes: int) -> None:
    """Write rows with checksums directly to a store, which is much faster than through a broker."""
    payload = os.urandom(ROW_BYTES)
    with closing(LmdbStore(directory, sync=False, reserve_bytes=0)) as store:
        for first in range(0, megabytes * 1_000_000 // ROW_BYTES, BATCH_ROWS):
            batch = Batch()
            for number in range(first, first + BATCH_ROWS):
                key = number.to_bytes(16)
                batch.put(Table.STEP, key, with_checksum(key, payload))
            store.commit(batch)


def anonymous_kib(pid: int) -> int:
    """Return the anonymous memory of a process and its children; 0 once it has ended."""
    with suppress(OSError, IndexError):
        process = Path(f"/proc/{pid}")
        own = int((process / "status").read_text().split("RssAnon:")[1].split()[0])
        children = (process / f"task/{pid}/children").read_text().split()
        return own + sum(anonymous_kib(int(child)) for child in children)
    return 0


def peak_mib(*words: str | Path) -> float:
    """Run a command of mq9, and return its highest memory."""
    command, peak_kib = [sys.executable, "-m", "mq9.cli", *map(str, words)], 0
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            peak_kib = max(peak_kib, anonymous_kib(process.pid))
            time.sleep(SAMPLE_S)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return peak_kib / 1024


def measure(megabytes: int, s3_url: str) -> dict[str, float]:
    """Return the memory of each command at one size."""
    peaks = {}
    with TemporaryDirectory(prefix="mq9-bench-") as folder:
        data, restored = Path(folder, "data"), Path(folder, "restored")
        fill(data, megabytes)
        targets = {"a directory": f"{folder}/backup"}
        if s3_url:
            targets["S3"] = f"{s3_url}/{megabytes}"
        for kind, target in targets.items():
            peaks[f"backup to {kind}"] = peak_mib("backup", data, target)
            peaks[f"restore from {kind}"] = peak_mib("restore", target, restored)
            shutil.rmtree(restored)
    return peaks


def main() -> int:
    """Print a table with a column for each size."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, nargs="+", default=[500, 5000])
    parser.add_argument("--s3", default="", help="also measure with this unused prefix")
    options = parser.parse_args()
    sizes = sorted(options.megabytes)
    columns = [measure(size, options.s3) for size in sizes]
    print("| command |", *(f"{size:,} MB |" for size in sizes))
    for name in columns[0]:
        print(f"| {name} |", *(f"{column[name]:.0f} MiB |" for column in columns))
    return int(any(columns[-1][name] > GROWTH_MAX * peak for name, peak in columns[0].items()))


if __name__ == "__main__":
    sys.exit(main())
