"""`python -m meta_service`: run a meta node until SIGTERM or SIGINT. A failure exits with 1."""

import faulthandler
import sys
from pathlib import Path

from meta_service.server import Server
from meta_service.settings import ENV_PREFIX, FIELDS, MetaSettings, resolve
from mq9 import __version__
from mq9.common.base.clock import SystemClock
from mq9.common.config.settings import host_port
from mq9.common.files.backups import check_no_restore
from mq9.common.files.file_systems import check_local
from mq9.common.process import logs, program
from mq9.common.process.event_loop import new_event_loop


def run(settings: MetaSettings) -> int:
    """Run a meta node with these settings; return the exit code."""
    logs.configure(settings.log_level, settings.log_format)
    # LMDB ends the process with a signal if a page is corrupt while the node runs
    faulthandler.enable()
    return program.run("mq9 meta", lambda: _new_server(settings), ready_line, new_event_loop)


def _new_server(settings: MetaSettings) -> Server:
    """Raises an Mq9Error if the node must not use its data directory."""
    directory = Path(settings.data_dir)
    if not settings.allow_network_disk:
        check_local(directory, ENV_PREFIX)
    check_no_restore(directory)
    return Server(settings, SystemClock())


def ready_line(server: Server) -> str:
    """Return the line that names the node's addresses and its data directory."""
    settings = server.settings
    monitor = ""
    if server.monitor_port:
        monitor = f" monitor=http://{host_port(settings.monitor_host, server.monitor_port)}"
    return (
        f"mq9 {__version__} meta ready node={settings.node} "
        f"grpc={host_port(settings.host, server.port)} "
        f"raft={host_port(settings.raft_host, server.raft_port)}{monitor} "
        f"data={Path(settings.data_dir).resolve()}"
    )


if __name__ == "__main__":
    sys.exit(program.main("meta_service", FIELDS, resolve, run))
