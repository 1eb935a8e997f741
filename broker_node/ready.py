"""The line that a broker prints when it is ready. Supervisors and tests wait for it, and read the ports."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from mq9 import __version__
from mq9.settings import Settings

if TYPE_CHECKING:
    from broker_node.server import Server


def ready_line(server: Server) -> str:
    """The addresses for clients and monitoring, the data directory, and the optional parts that are on."""
    settings = server.settings
    monitor = f"http://{_url_host(settings.monitor_host)}:{server.monitor_port}" if server.monitor_port else "off"
    clients = f"nats://{_url_host(settings.host)}:{server.port}"
    data = Path(settings.data_dir).resolve() if settings.weight else "none"
    line = f"mq9 {__version__} ready {clients} monitor={monitor} data={data}"
    if server.ws_port:
        line += f" websocket={'wss' if settings.tls_cert else 'ws'}://{_url_host(settings.ws_host)}:{server.ws_port}"
    if server.kafka_port:
        line += f" kafka={_url_host(settings.kafka_host)}:{server.kafka_port}"
    line += mqtt_addresses(settings, server.mqtt_port, server.mqtt_ws_port)
    if server.node is not None:
        line += f" node={server.node.node} peer={server.node.session.peer_address}"
    return line


def mqtt_addresses(settings: Settings, port: int, ws_port: int) -> str:
    """The part of the line for the MQTT ports that are on."""
    secure, host = "s" if settings.tls_cert else "", _url_host(settings.mqtt_host)
    listeners = (("mqtt=mqtt", port), ("mqtt-websocket=ws", ws_port))
    return "".join(f" {start}{secure}://{host}:{number}" for start, number in listeners if number > 0)


def _url_host(host: str) -> str:
    return f"[{host}]" if ":" in host else host or "0.0.0.0"  # noqa: S104  # only printed here; the settings choose it
