"""Runs a server so that another process can count what it remembers.

    command = [*WRAPPER, *COMMAND]                     # python -m tests.support.counted python -m broker_node
    counts = count(server.pid, directory)              # the census of the process, and the rows of its store

`directory` is the value of DIRECTORY_VARIABLE in the environment of the server. A thread of the server waits for a signal, and
writes the counts to a pipe there.
"""

import gc
import json
import os
import runpy
import signal
import sys
import threading
from functools import cache
from pathlib import Path
from typing import Final

from broker_node.storage.interface import Table
from broker_node.storage.lmdb_store import LmdbStore
from mq9.common.process.garbage import COLLECTOR
from tests.support.census import census
from tests.support.cycles import take_cycles

WRAPPER: Final = [sys.executable, "-m", "tests.support.counted"]
DIRECTORY_VARIABLE: Final = "CENSUS_DIRECTORY"
_CENSUS: Final = signal.SIGRTMIN
_ROWS: Final = signal.SIGRTMIN + 1
_CYCLES: Final = signal.SIGRTMIN + 2
_SIGNALS: Final = {_CENSUS, _ROWS, _CYCLES}
_LAST: Final = b"\xff" * 511


def count(pid: int, directory: Path) -> dict[str, int]:
    """The counts of a process that runs in this wrapper. Rows have the names of their tables."""
    return _request(pid, directory, _CENSUS)


def count_rows(pid: int, directory: Path) -> dict[str, int]:
    """Only the rows. The process also collects its garbage, after which it does not examine the present objects for an hour:
    `count` finds those that this keeps in memory."""
    return _request(pid, directory, _ROWS)


def count_cycles(pid: int, directory: Path) -> dict[str, int]:
    """The cycles that the process has dropped since the last call. From the first call on, its collector is off."""
    return _request(pid, directory, _CYCLES)


def _request(pid: int, directory: Path, number: int) -> dict[str, int]:
    pipe = directory / f"{pid}.pipe"
    if not pipe.exists():
        os.mkfifo(pipe)
    os.kill(pid, number)
    counts: dict[str, int] = json.loads(pipe.read_text())
    return counts


def _wait() -> None:
    pipe = Path(os.environ[DIRECTORY_VARIABLE]) / f"{os.getpid()}.pipe"
    while True:
        number = signal.sigwait(_SIGNALS)
        if number == _CYCLES:
            pipe.write_text(json.dumps(_take_all_cycles()))
            continue
        is_census = number == _CENSUS
        counts = {**(census() if is_census else {}), **_rows()}
        if not is_census:
            gc.collect()
        pipe.write_text(json.dumps(counts))


def _take_all_cycles() -> dict[str, int]:
    gc.disable()
    gc.callbacks.clear()
    vars(COLLECTOR).update(dict.fromkeys(("collect_young", "check", "check_limit"), lambda: None))
    gc.unfreeze()
    return take_cycles()


def _rows() -> dict[str, int]:
    return {
        table.name: len(store.keys(table, b"", _LAST, 1 << 40))
        for store in _stores()
        for table in Table
    }


@cache
def _stores() -> list[LmdbStore]:
    gc.unfreeze()  # `get_objects` omits frozen ones
    return [each for each in gc.get_objects() if isinstance(each, LmdbStore)]


def main() -> None:
    """The arguments are the command of the server: `python -m MODULE ...`."""
    _, _python, _m, module, *arguments = sys.argv
    # the threads that begin later inherit this
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    threading.Thread(target=_wait, daemon=True).start()
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
