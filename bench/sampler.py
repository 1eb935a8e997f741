"""Records which part of mq9 uses the processor time of this process. `bench.profile` starts it in each process that it measures.

The timer counts processor time, so waiting for the disk or for a processor is not in the result.
"""

import os
import signal
import time
from pathlib import Path
from types import FrameType
from typing import Final

INTERVAL_S: Final = 0.004
STORE: Final = "journal and LMDB"
LOOP: Final = "event loop and other"
# The innermost function in one of these places decides.
PARTS: Final = {
    "/broker_node/storage/lmdb_": STORE,
    "/broker_node/storage/commit.py": "group commit",
    "/broker_node/cluster/replication/": "entries",
    "/broker_node/cluster/transport/": "links",
    "/broker_node/cluster/routing/": "forwarding",
    "/broker_node/mailbox/": "mailboxes",
    "/broker_node/commands/": "commands",
    "/broker_node/dispatch/broker.py": "commands",
    "/broker_node/clients/": "connections",
    "/mq9/client/": "Python client",
}


def part_of(frame: FrameType | None) -> str:
    """The part of mq9 that runs."""
    while frame is not None:
        for place, part in PARTS.items():
            if place in frame.f_code.co_filename:
                return part
        frame = frame.f_back
    return LOOP


class Sampler:
    """Appends two lines for each sample to a file: monotonic time, processor seconds, and part."""

    def __init__(self, directory: str) -> None:
        self._fd = os.open(
            Path(directory) / f"{os.getpid()}.samples", os.O_WRONLY | os.O_CREAT | os.O_APPEND
        )
        self._thread_s, self._process_s = time.thread_time(), time.process_time()
        signal.signal(signal.SIGPROF, self._on_timer)
        signal.siginterrupt(signal.SIGPROF, False)
        signal.setitimer(signal.ITIMER_PROF, INTERVAL_S, INTERVAL_S)

    def _on_timer(self, _: int, frame: FrameType | None) -> None:
        now_s, main_s = time.monotonic(), time.thread_time() - self._thread_s
        # under load, the other threads of a broker only write
        others_s = time.process_time() - self._process_s - main_s
        os.write(
            self._fd, f"{now_s} {main_s} {part_of(frame)}\n{now_s} {others_s} {STORE}\n".encode()
        )
        self._thread_s, self._process_s = time.thread_time(), time.process_time()

    def stop(self) -> None:
        """Call this before the interpreter ends: then the signal would end the process."""
        signal.setitimer(signal.ITIMER_PROF, 0)
