"""`python -m broker_node`: run a broker until SIGTERM or SIGINT.

It exits 0 when all data is on disk.
"""

import logging
import sys
from functools import partial
from pathlib import Path

from broker_node.base import c_functions
from broker_node.cluster.membership.server_data import MergeWorkers, cannot_merge
from broker_node.process.growing_server import GrowingServer
from broker_node.process.ready import ready_line
from broker_node.registry import model_runtime
from mq9.access import local_servers, operator_key
from mq9.common.base.clock import SystemClock
from mq9.common.config.settings import FIELDS, Settings, resolve
from mq9.common.process import logs, program
from mq9.common.process.event_loop import new_event_loop


def run(settings: Settings, merge_workers: MergeWorkers = cannot_merge) -> int:
    """Run a broker with these settings; return the exit code."""
    logs.configure(settings.log_level, settings.log_format)
    warn = logging.getLogger("mq9.server").warning
    c_functions.warn_if_missing(warn)
    if settings.embedding in model_runtime.EMBEDDINGS:
        model_runtime.warn_if_missing(warn)
    make_server = partial(
        GrowingServer, settings, SystemClock(), merge_workers, program.stop_on_signals
    )
    return program.run(
        "mq9",
        make_server,
        ready_line,
        new_event_loop,
        before_ready=_announce,
        after_ready=_print_login_link,
    )


def _announce(server: GrowingServer) -> None:
    """Let the commands of the user who has started the broker find its operator key."""
    if server.settings.uses_disk:
        local_servers.announce(Path(server.settings.data_dir), server.server_id, server.port)


def _print_login_link(server: GrowingServer) -> None:
    if server.settings.uses_disk and server.monitor_port:
        operator_key.print_login_link(Path(server.settings.data_dir))


if __name__ == "__main__":
    sys.exit(program.main("broker_node", FIELDS, resolve, run))
