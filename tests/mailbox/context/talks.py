"""A conversation with an agent, on one broker, in a cluster, or in a tenant."""

import json
from collections.abc import Callable
from typing import Any

from mq9.testing.broker import InProcessBroker, header_block
from tests.cluster.in_process_cluster import InProcessCluster
from tests.support.later import BrokersWithUsers
from tests.support.tenants import enter, tenant_lines

# Sends a command with a body and a header block, and returns the reply.
Request = Callable[[str, Any, bytes], dict[str, Any]]


class Talk:
    """The mailbox of an agent, a session, and a mailbox for the messages that get a context."""

    def __init__(self, request: Request, agent="agent", session="talk", reader="reader"):
        self.agent, self.session, self.reader = agent, session, reader
        self._request = request
        for name in (agent, session, reader):
            self.command("MAILBOX.CREATE", {"name": name})

    def command(self, command, body=b"", **headers):
        reply = self._request(command, body, header_block(**headers))
        assert reply["error"] == "", reply
        return reply

    def say(self, text, **headers):
        """Send a message that the agent does not process."""
        return self.command(
            f"MSG.SEND.{self.reader}", text.encode(), session=self.session, **headers
        )

    def submit(self, text):
        send = f"MSG.SEND.{self.agent}"
        return self.command(send, text.encode(), task="new", session=self.session)["task"]

    def work(self, task, *updates):
        """Take the task as its worker, and send these updates."""
        fetch = {"group_name": "workers", "deliver": "earliest", "config": {"fence": True}}
        [message] = self.command(f"MSG.FETCH.{self.agent}", fetch)["messages"]
        for update in updates:
            self.command(f"TASK.UPDATE.{self.agent}.{task}", {"fence": message["fence"], **update})

    def turn(self, request, result, reports=()):
        """Run a task with these progress reports, and return its id."""
        task = self.submit(request)
        progress = [{"event": report} for report in reports]
        self.work(task, *progress, {"state": "completed", "result": result})
        return task

    def header(self, text, budget):
        """Send a message, and return its header mq9-context."""
        query = {"from_id": self.say(text, context=budget)["msg_id"], "limit": 1}
        [message] = self.command(f"MSG.QUERY.{self.reader}", query)["messages"]
        header = message["headers"]["mq9-context"]
        assert len(header.encode()) <= budget
        return header

    def excerpts(self, text, budget=4096):
        return json.loads(self.header(text, budget))["messages"]

    def texts(self, text, budget=4096):
        return [each["text"] for each in self.excerpts(text, budget)]


def on_broker(broker: InProcessBroker) -> Talk:
    return Talk(broker.client().command)


def in_tenant(scene: BrokersWithUsers) -> Talk:
    scene.grant(*tenant_lines("shop"))
    shop = enter(scene, "shop")
    return Talk(lambda command, body, header: shop.request(f"$mq9.AI.{command}", body, header))


def in_cluster(cluster: InProcessCluster) -> Talk:
    """The agent is on broker a, the session on broker b, and the client on broker c."""
    return Talk(
        cluster["c"].client().command,
        agent=cluster.address_at("a", "agent"),
        session=cluster.address_at("b", "talk"),
        reader=cluster.address_at("a", "reader"),
    )
