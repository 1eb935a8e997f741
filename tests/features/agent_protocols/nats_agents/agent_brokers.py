"""Brokers in this process, and agents and callers that speak the protocol by hand."""

import json
from typing import Any, Final

from mq9.nats.replies import Delivery
from mq9.protocol.headers import header_dict
from mq9.testing.broker import InProcessBroker
from tests.cluster.in_process_cluster import InProcessCluster
from tests.support.nats_in_process import Listener, NatsClient

NAME: Final = "demo.acme.one"


class AgentBrokers:
    """One broker or a cluster, for an agent of the NATS agent protocol.

    In a cluster, all clients are connected to the broker that does not lead the agent.
    """

    def __init__(self, cluster: InProcessCluster | None = None, **settings: Any) -> None:
        self.cluster = cluster
        self.hosts = (
            [cluster["a"], cluster["b"]]
            if cluster
            else [InProcessBroker(embedding="none", **settings)]
        )
        # these brokers do not search together
        self.hosts[0].broker.agents = self.hosts[-1].broker.agents
        self.move("b")
        self.listener, self.boss = Listener(self.hosts[0]), self.hosts[0].client()

    def move(self, leader: str) -> None:
        if self.cluster:
            self.cluster.move(self.cluster.slot(NAME), leader)

    def advance(self, seconds: float = 0) -> None:
        """Also waits for the thread of the registry."""
        for step_s in (seconds, 0):
            self.hosts[0].advance(step_s)
            while any(host.broker.registry._in_progress for host in self.hosts):
                self.hosts[0].loop.run()

    def grant(self, *rights: str) -> None:
        for host in self.hosts:
            host.broker.access.load("".join(f"anyone may {each}\n" for each in rights))
        self.advance()

    def command(self, command: str, **body: Any) -> dict[str, Any]:
        reply = self.boss.publish(command, body)
        self.advance()
        return self.boss.decode(reply)

    def statuses(self) -> dict[str, str]:
        return {
            each["name"]: each["status"]
            for each in self.command("AGENT.DISCOVER", status="any")["agents"]
        }

    def submit(self, payload: bytes = b"bonjour", **headers: Any) -> str:
        return f"{NAME}.{self.boss.send(NAME, payload, task='new', **headers)['task']}"

    def outcome(self, task: str) -> tuple[str, Any]:
        found = self.command(f"TASK.GET.{task}")
        return found["state"], found.get("result") or found.get("reason")

    def close(self) -> None:
        self.listener.close()
        (self.cluster or self.hosts[0]).close()


class Service:
    """An instance of the agent. With `interval_s` 0, it has connected again, and its next heartbeat is not due."""

    def __init__(
        self, site: AgentBrokers, interval_s: int = 1000, key: str = "", **declared: str
    ) -> None:
        self.site, self.nats = site, site.listener.connect(key)
        self.nats.subscribe("$SRV.INFO.agents.ID")
        self.nats.subscribe(f"agents.prompt.{NAME}", "agents")
        self.reply_to = ""
        if interval_s:
            self.beat(interval_s)
        site.advance(0.5)
        endpoint = {"name": "prompt", "subject": f"agents.prompt.{NAME}", "metadata": declared}
        for request in self.nats.take():
            info = {
                "description": "Translates",
                "metadata": {"protocol_version": "0.3"},
                "endpoints": [endpoint],
            }
            self.nats.publish(request.reply.decode(), info)
        site.advance()

    def beat(self, interval_s: int) -> None:
        self.nats.publish(f"agents.hb.{NAME}", {"instance_id": "ID", "interval_s": interval_s})

    def take(self) -> list[str]:
        """New prompts and answers. The next chunks belong to the first prompt."""
        messages = self.nats.take()
        self.reply_to = next(
            (each.reply.decode() for each in messages if each.reply), self.reply_to
        )
        return [json.loads(each.payload)["prompt"] for each in messages]

    def send(self, data: Any, kind: str = "response") -> None:
        self.nats.publish(self.reply_to, {"type": kind, "data": data})

    def ask(self, question: str) -> None:
        self.send({"id": "1", "reply_subject": self.nats.inbox, "prompt": question}, "query")

    def finish(self, text: str = "hello") -> None:
        self.send(text)
        self.nats.publish(self.reply_to)

    def fail(self, code: int) -> None:
        self.nats.publish(
            self.reply_to,
            header=b"NATS/1.0\r\nNats-Service-Error-Code: %d\r\nNats-Service-Error: no\r\n\r\n"
            % code,
        )
        self.nats.publish(self.reply_to)

    def crash(self) -> None:
        self.site.listener._clients.remove(self.nats)
        self.nats.connection.connection_lost(None)
        self.site.advance()


def chunks(client: NatsClient) -> list[Any]:
    """The data of each new chunk, the code of an error, and None for the end."""
    return [_meaning(each) for each in client.take()]


def _meaning(message: Delivery) -> Any:
    if message.header:
        return int(header_dict(message.header)["Nats-Service-Error-Code"])
    return json.loads(message.payload)["data"] if message.payload else None
