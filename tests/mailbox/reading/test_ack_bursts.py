"""ACKs that arrive together are processed together. Each of them gets the same reply, and has the same effect, as alone."""

from random import Random
from typing import Any

import msgspec
import pytest

from tests.fuzz.seeds import seeds
from tests.support.raw import RawClient, header_block, publication
from tests.support.server import ServerProcess

MESSAGES = 24
LEASES = range(1, 9), range(9, 13), range(13, 21)  # the second one has no fencing token
INBOX = b"_INBOX.run."


class Worker:
    """A client that has fetched messages of its own mailbox. Some may belong to tasks, and some leases have fencing tokens."""

    def __init__(self, server: ServerProcess, name: str, *, has_tasks: bool) -> None:
        self.name = name
        self.client: RawClient = server.raw()
        self.client.sub(INBOX + b"*")
        self.call("MAILBOX.CREATE", {"name": f"{name}.dead"}, "")
        self.call("MAILBOX.CREATE", {"name": name, "dead_letter": f"{name}.dead"}, "")
        tasks = []
        for number in range(MESSAGES):
            headers = {"mq9-task": "new"} if has_tasks and number % 7 == 3 else None
            reply = self.client.call(self.subject("MSG.SEND"), b"%d" % number, headers=headers)
            assert reply["msg_id"] == number + 1
            tasks += [reply["task"]] if headers else []
        self.fences: dict[int, str] = {}
        for lease in LEASES:
            for message in self.fetch(len(lease), fence=lease is not LEASES[1]):
                self.fences[message["msg_id"]] = message.get("fence", "")
        if has_tasks:
            self.call("TASK.CANCEL", {}, f"{name}.{tasks[0]}")

    def subject(self, command: str, name: str | None = None) -> bytes:
        name = self.name if name is None else name
        return f"$mq9.AI.{command}{'.' if name else ''}{name}".encode()

    def call(self, command: str, body: dict[str, Any], name: str | None = None) -> dict[str, Any]:
        return self.client.call(self.subject(command, name), body)

    def fetch(self, count: int, **config: bool) -> list[dict[str, Any]]:
        body = {
            "group_name": "g",
            "deliver": "earliest",
            "config": {"num_msgs": count, "max_wait_ms": 0, "hold": True, **config},
        }
        messages: list[dict[str, Any]] = self.call("MSG.FETCH", body)["messages"]
        return messages

    def acknowledge(self, requests: list[dict[str, Any]], *, together: bool) -> list[str]:
        """Send ACKs, all in one write or one after the other. Returns their error codes. The fence of a request is the id of a
        message, because the token is different in each mailbox."""
        frames = []
        for number, request in enumerate(requests):
            body = (
                {**request, "fence": self.fences[request["fence"]]}
                if "fence" in request
                else request
            )
            header = (
                header_block({"mq9-msg-id": f"id{number % 3}"})
                if "mail_address" in request
                else b""
            )
            frames.append(
                publication(
                    self.subject("MSG.ACK"),
                    msgspec.json.encode(body),
                    INBOX + b"%d" % number,
                    header,
                )
            )
        codes: dict[bytes, str] = {}
        for part in [frames] if together else [[frame] for frame in frames]:
            self.client.send(b"".join(part))
            for reply in [self.client.next_frame() for _ in part]:
                codes[reply.subject] = reply.json().get("code", "")
        return [codes[INBOX + b"%d" % number] for number in range(len(requests))]

    def state(self) -> list[Any]:
        """What other clients see afterwards."""
        info, dead = (
            self.call("MAILBOX.INFO", {}),
            self.call("MAILBOX.INFO", {}, f"{self.name}.dead"),
        )
        tasks = self.call("TASK.LIST", {})["tasks"]
        returned = [(message["msg_id"], message["deliveries"]) for message in self.fetch(MESSAGES)]
        groups = [{**group, "used_at": 0} for group in info["groups"]]
        return [groups, dead["messages"], sorted(task["state"] for task in tasks), returned]


def random_run(random: Random) -> list[dict[str, Any]]:
    """ACKs of the same kind, and perhaps another one. Some are repeated, or for messages that the group does not have."""
    lease = random.choice(LEASES)
    fence = random.choice(lease)
    kinds: list[dict[str, Any]] = [
        {"mode": "single"},
        {},
        {"mode": "cumulative"},
        {"fence": fence},
        {"fence": fence, "mail_address": "ignored"},
        {"fence": fence, "outcome": "release"},
        {"nack": True},
        {"outcome": "dead"},
        {"mode": "none"},
        {"group_name": "other"},
    ]
    kind, other = random.choice(kinds[:4] + kinds[3:4]), random.choice(kinds)
    near = range(max(1, fence - 4), fence + 4)
    msg_ids = (
        list(lease) if random.random() < 0.3 else random.choices(near, k=random.randrange(2, 10))
    )
    run = [
        {"group_name": "g", "msg_id": msg_id, **(other if random.random() < 0.1 else kind)}
        for msg_id in msg_ids
    ]
    return [
        {**body, "msg_ids": [body["msg_id"]]} if "fence" in body and random.random() < 0.5 else body
        for body in run
    ]


@pytest.mark.parametrize("seed", seeds(2, slow=10, long=30))
def test_acks_together_have_the_same_results_as_alone(
    shared_server: ServerProcess, seed: int
) -> None:
    random = Random(seed)
    alone, together = (
        Worker(shared_server, f"acks{seed}.{name}", has_tasks=seed % 2 > 0)
        for name in ("alone", "together")
    )
    for _ in range(10):
        run = random_run(random)
        assert together.acknowledge(run, together=True) == alone.acknowledge(run, together=False), (
            run
        )
    assert together.state() == alone.state()
