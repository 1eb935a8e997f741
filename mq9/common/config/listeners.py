"""The ports on which a broker listens.

The checks of the settings, the commands for local clusters and the schema of the Helm chart derive
their lists from these rows. A new port is a row here, and a field for it in settings.py.
"""

from typing import Final, NamedTuple


class Listener(NamedTuple):
    """One port."""

    port: str  # the name of its setting, as the next one
    host: str
    purpose: str  # its key in the cluster.json of a local cluster
    # their protocol, in help texts; empty: the port is for monitoring, or for other brokers
    clients: str = ""
    is_optional: bool = True  # the value -1 turns it off
    label: str = ""  # of its address in the output of `mq9 cluster up`
    scheme: str = ""  # of this address, without TLS


NATS: Final = Listener("port", "host", "client", clients="NATS", is_optional=False)
PEERS: Final = Listener("peer_port", "peer_host", "peer", is_optional=False)
MONITOR: Final = Listener("monitor_port", "monitor_host", "monitor", label="monitor", scheme="http")
METRICS: Final = Listener("metrics_port", "monitor_host", "metrics", label="metrics", scheme="http")
WEBSOCKET: Final = Listener(
    "ws_port", "ws_host", "ws", clients="WebSocket", label="websocket", scheme="ws"
)

# In the order in which `mq9 cluster up` prints them.
LISTENERS: Final = (
    NATS,
    PEERS,
    MONITOR,
    Listener("mqtt_port", "mqtt_host", "mqtt", clients="MQTT", label="mqtt", scheme="mqtt"),
    Listener(
        "mqtt_ws_port",
        "mqtt_host",
        "mqtt-ws",
        clients="MQTT over WebSocket",
        label="mqtt-websocket",
        scheme="ws",
    ),
    WEBSOCKET,
    Listener("kafka_port", "kafka_host", "kafka", clients="Kafka", label="kafka"),
    Listener("amqp_port", "amqp_host", "amqp", clients="AMQP", label="amqp", scheme="amqp"),
    Listener("http_port", "http_host", "http", clients="HTTP", label="http", scheme="http"),
    METRICS,
)
FOR_CLIENTS: Final = tuple(each for each in LISTENERS if each.clients)
OPTIONAL_FOR_CLIENTS: Final = tuple(each for each in FOR_CLIENTS if each.is_optional)
