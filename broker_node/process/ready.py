"""The line that a broker prints when it is ready.

Supervisors and tests wait for it, and read the ports.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from broker_node.installed import EXTENSIONS
from broker_node.monitor.server_extension import ServerExtension, url_address
from mq9 import __version__
from mq9.common.config.settings import Settings

if TYPE_CHECKING:
    from broker_node.process.server import Server


def ready_line(server: Server) -> str:
    """The client and monitoring addresses, the data directory, and enabled optional parts."""
    settings = server.settings
    monitor = (
        f"http://{url_address(settings.monitor_host, server.monitor_port)}"
        if server.monitor_port
        else "off"
    )
    clients = f"nats://{url_address(settings.host, server.port)}"
    data = Path(settings.data_dir).resolve() if settings.weight else "none"
    line = f"mq9 {__version__} ready {clients} monitor={monitor} data={data}"
    if server.ws_port:
        line += f" websocket={'wss' if settings.tls_cert else 'ws'}://{url_address(settings.ws_host, server.ws_port)}"
    line += other_addresses(settings, server.ports)
    if server.node is not None:
        line += f" node={server.node.node} peer={server.node.session.peer_address}"
    return line


def other_addresses(settings: Settings, ports: Mapping[str, int]) -> str:
    """The part of the line for the ports of extensions.

    `ports` has those that are on, by the name of their setting.
    """
    kinds = [kind for kind in EXTENSIONS if issubclass(kind, ServerExtension)]
    return "".join(f" {word}" for kind in kinds for word in kind.addresses(settings, ports))
