"""Runs a server so that another process can count the cycles that it drops.

    command = [*WRAPPER, *COMMAND]                     # python -m tests.support.counted python -m broker_node
    cycles = count_cycles(server.pid, directory)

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
from pathlib import Path
from typing import Final

from mq9.common.process.garbage import COLLECTOR
from tests.support.cycles import take_cycles

WRAPPER: Final = [sys.executable, "-m", "tests.support.counted"]
DIRECTORY_VARIABLE: Final = "CENSUS_DIRECTORY"
_SIGNALS: Final = {signal.SIGRTMIN}


def count_cycles(pid: int, directory: Path) -> dict[str, int]:
    """The cycles that the process has dropped since the last call. From the first call on, its collector is off."""
    pipe = directory / f"{pid}.pipe"
    if not pipe.exists():
        os.mkfifo(pipe)
    os.kill(pid, signal.SIGRTMIN)
    counts: dict[str, int] = json.loads(pipe.read_text())
    return counts


def _wait() -> None:
    pipe = Path(os.environ[DIRECTORY_VARIABLE]) / f"{os.getpid()}.pipe"
    while True:
        signal.sigwait(_SIGNALS)
        pipe.write_text(json.dumps(_take_all_cycles()))


def _take_all_cycles() -> dict[str, int]:
    gc.disable()
    gc.callbacks.clear()
    vars(COLLECTOR).update(dict.fromkeys(("collect_young", "check", "check_limit"), lambda: None))
    gc.unfreeze()
    return take_cycles()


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
