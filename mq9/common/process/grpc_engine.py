"""Settings of gRPC for a cluster's processes: the event engine of its C core, forks, and its log.

By default the C core reads and writes on its own threads and passes each message to the Python
thread that waits for it. Without this event engine the waiting thread reads the socket itself,
which saves one thread switch per message. A message and its reply between two processes then take
75 us instead of 125 us, and 40 us of CPU time per side instead of 70 us (grpcio 1.85, two cores,
300 bytes).

No process uses gRPC after a fork without exec. So its support for forks is off, which would only
log a line for each new process.
"""

import logging
import os
from typing import Final

# the C core reads it at its first use; it logs an error for unknown names
VARIABLE: Final = "GRPC_EXPERIMENTS"
ENGINE_OFF: Final = "-event_engine_client"
FORKS: Final = "GRPC_ENABLE_FORK_SUPPORT"


def set_up() -> None:
    """Switch off the event engine and fork support, unless their environment variables are set.

    Call it before the first import of grpc.
    """
    os.environ.setdefault(VARIABLE, ENGINE_OFF)
    os.environ.setdefault(FORKS, "0")
    logging.getLogger("grpc._cython.cygrpc").addFilter(_is_useful)


def _is_useful(record: logging.LogRecord) -> bool:
    """Drop the tracebacks of late replies.

    After a pause of the process, gRPC logs one for each reply whose caller has stopped waiting.
    """
    return "ExecuteBatchError" not in record.getMessage()
