"""A server process whose system calls strace records, for simulated power cuts."""

import os
import signal
from pathlib import Path

from tests.support.server import ServerProcess


class TracedServer(ServerProcess):
    """A server under strace. Signals must go to the server itself; strace ends together with it."""

    def stop(self) -> int:
        children = Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split()
        for child in children:
            os.kill(int(child), signal.SIGTERM)
        return self.process.wait()
