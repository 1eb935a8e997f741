"""Every way in which a message can reach a mailbox: one function each, listed in `WAYS`."""

import asyncio
import base64
import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final
from uuid import uuid4

import pytest

from broker_node.access.rules.principal import Identity, Principal
from broker_node.features.federation.federation import Federation
from broker_node.protocols.jetstream.streams.config import timestamp
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from tests.features.federation import linked_sites
from tests.protocols.jetstream.clients import JsClient
from tests.protocols.speakers import Letter, Refused
from tests.protocols.visit import visit
from tests.support.nats_in_process import Listener

OWN: Final = "eve may manage, receive, send own.>\neve may manage $mailboxes\neve may receive $agents\neve may manage $agents.>\n"


class TargetMailbox:
    """A broker with the mailbox `target`, and the client `eve`, which tries to send a message there."""

    def __init__(self, *brokers: InProcessBroker) -> None:
        """In a cluster, the clients are connected to the first of the brokers."""
        self.brokers = brokers
        self.boss = brokers[0].client()  # may do everything
        self.boss.command("MAILBOX.CREATE", {"name": "target"})
        self.eve = brokers[0].client()
        self._boxes = 0
        self._next_id = 1
        self.user = "eve"  # in the grants
        self.own = OWN
        self.extra: dict[str, str] = {}  # more headers of each message, without `mq9-`
        self.streams: JsClient | None = None  # not None: `target` is the subject of a stream

    def prepare(self, way: Way) -> None:
        """A connection without credentials has the grants of anyone. A stream needs `publish` in place of `send`."""
        self.user = (
            "anyone"
            if way in (by_mqtt, by_mqtt_to_stream, *ONLY_TEXT, by_stream, *VISITS)
            else "eve"
        )
        if way in ONLY_TEXT:
            pytest.importorskip("broker_node.features.agent_protocols.nats_agents.extension")
            self.own += "anyone may receive $agents\nanyone may publish agents.>\nanyone may subscribe _INBOX.>\n"
            self.own += "anyone may publish $a2a.>\n"
            registry = self.brokers[0].broker.registry  # these brokers do not search together
            registry.register(
                b'{"name": "target", "tags": ["offer:nats", "offer:a2a-mqtt"]}', lambda *_: None
            )
            while not registry.table:
                self.brokers[0].loop.run()
        if way is by_amqp_exchange:
            self.own += (
                "anyone may publish, subscribe amq.fanout\nanyone may manage, receive, send own.>\n"
            )
            self.grant("anyone may manage, receive target")
            other = self.own_box()
            asyncio.run(
                visit(
                    self.brokers[0],
                    "amqp",
                    lambda speaker: speaker.bind("amq.fanout", other, "target"),
                )
            )
        if way is by_schedule:
            self.own += "eve may manage target\n"
        if way in TO_STREAM:
            self.streams = JsClient(self.brokers[0])
            config = {
                "name": "S",
                "subjects": ["target", "own.>"],
                "allow_msg_schedules": way is by_stream_schedule,
            }
            assert "error" not in self.streams.api("STREAM.CREATE.S", config)

    def grant(self, *lines: str) -> None:
        """Eve may use her own mailboxes, and has these grants."""
        text = (
            "\n".join(lines)
            .replace("eve ", f"{self.user} ")
            .replace(" send ", " publish " if self.streams else " send ")
        )
        for broker in self.brokers:
            broker.broker.access.load(self.own + text)
        self.eve.access = self.brokers[0].broker.access.access_of(
            Identity(Principal("eve"), "key", ""), "192.0.2.1"
        )

    def own_box(self, **fields: Any) -> str:
        self._boxes += 1
        name = f"own.box{self._boxes}"
        assert not self.eve.command("MAILBOX.CREATE", {"name": name, **fields}).get("error")
        return name

    def fetch(self, address: str, **config: Any) -> dict[str, Any]:
        [message] = self.eve.command(f"MSG.FETCH.{address}", {"group_name": "g", "config": config})[
            "messages"
        ]
        return dict(message)

    def wait(self, client: InProcessClient) -> None:
        """Run the event loop until a thread has finished the request of this client."""
        while not client.received:
            self.brokers[0].loop.run()

    def arrived(self) -> list[tuple[int, str]]:
        """Size and priority of the messages that have reached the mailbox, without the events of tasks."""
        self.brokers[0].advance(2)  # for retries
        if self.streams is not None:
            return [(len(payload), "normal") for _, payload in self.published()]
        found = self.boss.command(
            "MSG.QUERY.target", {"from_id": self._next_id, "encoding": "text"}
        )["messages"]
        self._next_id = max([self._next_id, *(each["msg_id"] + 1 for each in found)])
        return [
            (len(each["payload"]), each["priority"])
            for each in found
            if each.get("tags") != ["task"]
        ]

    def published(self) -> Iterator[tuple[bytes, bytes]]:
        """The headers and the payloads that have reached the stream."""
        streams = self.streams
        assert streams is not None
        while found := streams.api(
            "STREAM.MSG.GET.S", {"seq": self._next_id, "next_by_subj": "target"}
        ).get("message"):
            self._next_id = found["seq"] + 1
            yield base64.b64decode(found.get("hdrs", "")), base64.b64decode(found["data"])

    def header(self, priority: str = "normal") -> bytes:
        return header_block(
            **({} if priority == "normal" else {"priority": priority}), **self.extra
        )

    def named(self) -> dict[str, str]:
        return {f"mq9-{name}": value for name, value in self.extra.items()}


Way = Callable[[TargetMailbox, bytes, str], None]


def settings_for(way: Way | None) -> dict[str, Any]:
    """The broker settings that a way needs."""
    return {"cluster_name": "home", "peers": "eve"} if way in (by_peer, by_task_of_peer) else {}


def by_send(site: TargetMailbox, payload: bytes, priority: str) -> None:
    site.eve.send("target", payload, priority=priority, **site.extra)


def by_run(site: TargetMailbox, payload: bytes, priority: str) -> None:
    site.eve.send_run("target", [(site.header(priority), payload)])


def by_mixed_run(site: TargetMailbox, payload: bytes, priority: str) -> None:
    """The broker stores messages for different mailboxes in one step."""
    own, header = site.own_box(), site.header(priority)
    site.eve.send(own, b"x")
    site.eve.send_mixed([(own, b"", b"x"), ("target", header, payload), (own, b"", b"x")])


def by_v1(site: TargetMailbox, payload: bytes, priority: str) -> None:
    site.eve.command(f"MAILBOX.MSG.target.{priority}", payload, site.header())


def by_session(site: TargetMailbox, payload: bytes, priority: str) -> None:
    site.eve.send(site.own_box(), payload, priority=priority, **site.extra, session="target")


def by_alternative(site: TargetMailbox, payload: bytes, priority: str) -> None:
    box = site.own_box()
    if not site.eve.send(
        box, payload, priority=priority, **site.extra, task="new", alternatives="target"
    )["error"]:
        job = site.fetch(box, fence=True)
        task = job["headers"]["mq9-task"]
        site.eve.command(
            f"TASK.UPDATE.{box}.{task}",
            {"state": "rejected", "fence": job["fence"]},
        )


def by_ack(site: TargetMailbox, payload: bytes, priority: str, **headers: str) -> None:
    box = site.own_box()
    site.eve.send(box, b"job")
    job = site.fetch(box, fence=True)
    item = {
        "to": "target",
        "payload": payload.decode(),
        "headers": {"mq9-priority": priority, **site.named(), **headers},
    }
    site.eve.command(
        f"MSG.ACK.{box}",
        {"group_name": "g", "msg_id": job["msg_id"], "fence": job["fence"], "sends": [item]},
    )


def by_update(site: TargetMailbox, payload: bytes, priority: str) -> None:
    box = site.own_box()
    site.eve.send(box, b"job", task="new")
    job = site.fetch(box, fence=True)
    item = {
        "to": "target",
        "payload": payload.decode(),
        "headers": {"mq9-priority": priority, **site.named()},
    }
    body = {"state": "completed", "fence": job["fence"], "sends": [item]}
    site.eve.command(f"TASK.UPDATE.{box}.{job['headers']['mq9-task']}", body)


def by_session_of_sends(site: TargetMailbox, payload: bytes, priority: str) -> None:
    box, other = site.own_box(), site.own_box()
    site.eve.send(box, b"job")
    job = site.fetch(box, fence=True)
    item = {
        "to": other,
        "payload": payload.decode(),
        "headers": {"mq9-priority": priority, **site.named(), "mq9-session": "target"},
    }
    site.eve.command(
        f"MSG.ACK.{box}",
        {"group_name": "g", "msg_id": job["msg_id"], "fence": job["fence"], "sends": [item]},
    )


def by_dead_letter(site: TargetMailbox, payload: bytes, priority: str) -> None:
    if site.eve.command("MAILBOX.CREATE", {"name": "own.dead", "dead_letter": "target"})["error"]:
        return
    site.eve.send("own.dead", payload, priority=priority, **site.extra)
    job = site.fetch("own.dead")
    site.eve.command(
        "MSG.ACK.own.dead", {"group_name": "g", "msg_id": job["msg_id"], "outcome": "dead"}
    )
    site.brokers[0].advance(2)
    site.eve.command("MAILBOX.REMOVE.own.dead")


def by_agent(site: TargetMailbox, payload: bytes, priority: str) -> None:
    subject = site.boss.publish(
        "AGENT.REGISTER", {"name": "target", "mailbox": "target", "payload": "translates letters"}
    )
    site.wait(site.boss)
    site.boss.replies(subject)
    subject = site.eve.publish(
        "AGENT.SEND",
        payload,
        header_block(capability="translates letters", priority=priority, **site.extra),
    )
    site.wait(site.eve)
    site.eve.replies(subject)


def by_mqtt(
    site: TargetMailbox, payload: bytes, priority: str, topic: str = "", **fields: Any
) -> None:
    pytest.importorskip("broker_node.protocols.mqtt.extension")
    from broker_node.protocols.mqtt.wire.packets import Properties, Publish  # noqa: PLC0415  # the other ways work without MQTT
    from tests.protocols.mqtt.simulated import SimulatedDevice  # noqa: PLC0415  # the same

    device = SimulatedDevice(site.brokers[0], is_clean=True, session_expiry_s=0)
    topic, properties = (
        topic or f"$mq9/target/{priority}",
        Properties(user=tuple(site.named().items()), **fields),
    )
    device.conversation.on_publications(
        [Publish(topic, payload, 1, packet_id=1, properties=properties)]
    )
    site.brokers[0].loop.run()
    device.close()


def by_mqtt_to_stream(site: TargetMailbox, payload: bytes, priority: str) -> None:
    by_mqtt(site, payload, priority, "target")


def _write(
    protocol: str,
    site: TargetMailbox,
    payload: bytes,
    priority: str,
    to: str = "target",
    **options: str,
) -> None:
    letter = Letter(
        payload, site.named() | ({} if priority == "normal" else {"mq9-priority": priority})
    )
    # only the leader accepts a Kafka producer
    for host in site.brokers if protocol == "kafka" else site.brokers[:1]:
        with suppress(Refused):
            asyncio.run(visit(host, protocol, lambda speaker: speaker.write(to, letter, **options)))


def by_amqp(site: TargetMailbox, payload: bytes, priority: str) -> None:
    _write("amqp", site, payload, priority)


def by_amqp_exchange(site: TargetMailbox, payload: bytes, priority: str) -> None:
    _write("amqp", site, payload, priority, exchange="amq.fanout")


def by_kafka(site: TargetMailbox, payload: bytes, priority: str) -> None:
    _write("kafka", site, payload, priority)


def by_kafka_to_stream(site: TargetMailbox, payload: bytes, priority: str) -> None:
    _write("kafka", site, payload, priority, "$js.S", key="target")


def by_http(site: TargetMailbox, payload: bytes, priority: str) -> None:
    _write("http", site, payload, priority)


def by_a2a_request(site: TargetMailbox, payload: bytes, priority: str) -> None:
    body = {
        "method": "SendMessage",
        "params": {"message": {"taskId": str(uuid4()), "parts": [{"text": payload.decode()}]}},
    }
    topic = "$a2a/v1/request/default/default/target"
    by_mqtt(
        site,
        json.dumps(body).encode(),
        priority,
        topic,
        response_topic="$a2a/v1/reply/eve",
        correlation_data=b"1",
    )


def by_stream(site: TargetMailbox, payload: bytes, _: str) -> None:
    listener = Listener(site.brokers[0])
    listener.connect().publish("target", payload, "_INBOX.eve", site.header())
    listener.close()


def by_prompt(site: TargetMailbox, payload: bytes, _: str) -> None:
    listener = Listener(site.brokers[0])
    eve = listener.connect()
    eve.publish("agents.prompt.mq9.default.target", payload, eve.inbox, site.header())
    listener.close()


def by_stream_schedule(site: TargetMailbox, payload: bytes, _: str) -> None:
    eve, now = JsClient(site.brokers[0]), timestamp(site.brokers[0].clock.real_ms())
    eve.access = site.eve.access
    eve.put(
        f"own.{eve.id}",
        payload,
        {"Nats-Schedule": f"@at {now}", "Nats-Schedule-Target": "target", **site.named()},
    )


def by_schedule(site: TargetMailbox, payload: bytes, priority: str) -> None:
    message = {"payload": payload.decode(), "headers": {"mq9-priority": priority, **site.named()}}
    body = {
        "name": site.own_box().removeprefix("own."),
        "at": site.brokers[0].clock.real_ms() / 1000,
        "message": message,
    }
    site.eve.command("SCHEDULE.SET.target", body)


def by_peer(site: TargetMailbox, payload: bytes, priority: str, **headers: str) -> None:
    """Eve is another cluster."""
    home, other = site.brokers[0], linked_sites.FederatedSite("eve", "home")
    ends = (
        linked_sites.End(other.federation(), "home"),
        linked_sites.End(home.broker.parts[Federation], "eve"),
    )
    other.operator.publish(
        "MSG.SEND.target@home", payload, header_block(priority=priority, **site.extra, **headers)
    )
    other.loop.advance(0)
    while any(end.chunks for end in ends):
        for sender, receiver, loop in ((*ends, home.loop), (ends[1], ends[0], other.loop)):
            while sender.chunks:
                receiver.link.feed(sender.chunks.popleft())
            loop.run()
    for end in ends:
        end.link.close("the end")
    other.close()


def by_task_of_peer(site: TargetMailbox, payload: bytes, priority: str) -> None:
    by_peer(site, payload, priority, task="new")


VISITS: Final = (
    by_amqp,
    by_amqp_exchange,
    by_kafka,
    by_kafka_to_stream,
    by_http,
)  # through a socket
TO_STREAM: Final = (by_stream, by_kafka_to_stream, by_mqtt_to_stream, by_stream_schedule)
ONLY_TEXT: Final = (by_prompt, by_a2a_request)  # they pass on no headers
WAYS: Final[dict[str, Way]] = {
    "SEND": by_send,
    "run of SENDs": by_run,
    "run to different mailboxes": by_mixed_run,
    "v1": by_v1,
    "session": by_session,
    "alternative": by_alternative,
    "sends of ACK": by_ack,
    "sends of UPDATE": by_update,
    "session in sends": by_session_of_sends,
    "dead letter": by_dead_letter,
    "AGENT.SEND": by_agent,
    "MQTT": by_mqtt,
    "MQTT to a stream": by_mqtt_to_stream,
    "AMQP": by_amqp,
    "AMQP exchange": by_amqp_exchange,
    "Kafka": by_kafka,
    "Kafka to a stream": by_kafka_to_stream,
    "HTTP": by_http,
    "JetStream": by_stream,
    "schedule of a stream": by_stream_schedule,
    "schedule": by_schedule,
    "NATS agent protocol": by_prompt,
    "A2A over MQTT": by_a2a_request,
    "peer": by_peer,
    "task of a peer": by_task_of_peer,
}


def marks_of(way: Way) -> list[pytest.MarkDecorator]:
    return [pytest.mark.slow] if way in VISITS else []
