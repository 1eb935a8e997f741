"""Attaches MQTT to a broker. A broker without a port for MQTT clients can lead sessions too."""

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Final

from broker_node.core import (
    Broker,
    ClusterExtension,
    KeyRules,
    Measure,
    Need,
    Page,
    Partition,
    Server,
    ServerExtension,
    ServerHost,
    SlotChange,
    Table,
    url_address,
)
from broker_node.protocols.mqtt.mailbox_topics import need_of_reply
from broker_node.protocols.mqtt.sessions.session_rows import key_in_usual_slot
from broker_node.protocols.mqtt.sessions.sessions import MqttSessions
from broker_node.protocols.mqtt.sessions.shard_sessions import ShardSessions
from mq9.common.config.settings import Settings

if TYPE_CHECKING:
    from broker_node.core.cluster import ClusterView, MailboxRouter, PeerLink
    from broker_node.protocols.mqtt.server import MqttServer
    from broker_node.protocols.mqtt.sessions.directory import SessionBrokers

# field of `MqttSessions.stats` -> metric, description, and whether it is a counter
_METRICS: Final = {
    "stored": (
        "mq9_mqtt_sessions",
        "Persistent MQTT sessions in the slots that this broker leads.",
        False,
    ),
    "offline": ("mq9_mqtt_sessions_offline", "Those of them whose client is not connected.", False),
    "filters": (
        "mq9_mqtt_filters",
        "Filters that fill queues; each broker knows those of all sessions.",
        False,
    ),
    "copies": (
        "mq9_mqtt_queued_messages",
        "Messages that were stored in the queues of sessions.",
        True,
    ),
    "dropped": ("mq9_mqtt_dropped_messages", "Messages that full queues have dropped.", True),
    "wills": ("mq9_mqtt_wills", "Wills that were published.", True),
}


class MqttExtension(ClusterExtension, ServerExtension):
    """Adds the MQTT sessions, their links to other brokers, and the ports for MQTT clients."""

    _brokers: SessionBrokers  # only in a cluster

    def __init__(self, broker: Broker) -> None:
        super().__init__(broker)
        self._sessions = broker.parts.add(MqttSessions(broker))
        self._server: MqttServer | None = None
        # A subscriber answers to a response topic, so the publisher needs the right to name it.
        broker.publisher.reply_needs[b"$mq9."] = need_of_reply
        broker.publisher.reply_needs[b"$a2a.v1.reply."] = lambda subject: Need("subscribe", subject)

    def open(self, partition: Partition) -> ShardSessions:
        return ShardSessions(partition, self._sessions.host)

    @classmethod
    def key_rules(cls, change: SlotChange) -> KeyRules:  # noqa: ARG003  # the key has the address
        return {Table.MQTT_SESSION: lambda key: [key_in_usual_slot(key)]}

    def waiting_bytes(self) -> int:
        return self._sessions.copies.waiting_bytes

    def close(self) -> None:
        is_in_cluster = self.broker.cluster.only_partition is None
        if is_in_cluster:
            self._brokers.is_closed = True

    # --- In a cluster -----------------------------------------------------------------------------

    def join(self, router: MailboxRouter, view: ClusterView) -> None:
        from broker_node.protocols.mqtt.sessions.directory import SessionBrokers  # noqa: PLC0415  # needs the code of clusters

        self._brokers = SessionBrokers(self._sessions, view, router, self.broker.hooks)
        router.internal_handlers.update(self._brokers.handlers)

    def on_leader(self, slot: int) -> None:
        self._brokers.on_leader(slot)

    def on_link_up(self, link: PeerLink) -> None:
        self._brokers.on_link_up(link.node)

    def on_link_down(self, link: PeerLink) -> None:
        self._brokers.on_link_down(link.node)

    # --- In a server ------------------------------------------------------------------------------

    async def listen(self, server: ServerHost) -> None:
        settings = server.settings
        if max(settings.mqtt_port, settings.mqtt_ws_port) >= 0:
            from broker_node.protocols.mqtt.server import MqttServer  # noqa: PLC0415  # most brokers do not need it

            self._server = MqttServer(self.broker, server.clients, server.tls)
            await server.listen(self._server.accept, settings.mqtt_host, "mqtt_port")
            await server.listen(self._server.accept_websocket, settings.mqtt_host, "mqtt_ws_port")

    @staticmethod
    def addresses(settings: Settings, ports: Mapping[str, int]) -> Iterator[str]:
        secure = "s" if settings.tls_cert else ""
        for setting, start in (("mqtt_port", "mqtt=mqtt"), ("mqtt_ws_port", "mqtt-websocket=ws")):
            if setting in ports:
                yield f"{start}{secure}://{url_address(settings.mqtt_host, ports[setting])}"

    @property
    def connections(self) -> int:
        return self._server.connections if self._server is not None else 0

    def metrics(self) -> Iterator[Measure]:
        yield Measure(
            "mq9_mqtt_connections",
            "Connected MQTT clients. The metrics above count them too.",
            self.connections,
        )
        stats = self._sessions.stats()
        for field, (name, doc, is_counter) in _METRICS.items():
            yield Measure(name, doc, stats[field], is_counter)

    def page_fields(self, server: Server, path: str) -> Page:
        if path != "/varz":
            return {}
        stats = self._sessions.stats()
        fields = {
            "port": server.ports.get("mqtt_port", 0),
            "ws_port": server.ports.get("mqtt_ws_port", 0),
            "connections": self.connections,
            "sessions": stats["stored"],
            "sessions_offline": stats["offline"],
            "queued_messages": stats["copies"],
            "dropped_messages": stats["dropped"],
        }
        return {"mqtt": fields}


EXTENSION: Final = MqttExtension
