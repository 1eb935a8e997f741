"""A client that sends one request after the other and records it: for tests that check a server step by
step."""

import itertools
from typing import Any

from mq9.errors import CODES
from tests.chaos.history import Ack, Delete, History, Request, Send, body_of
from tests.support.raw import RawClient
from tests.support.server import ServerProcess


class RecordingClient:
    """Every method returns the JSON reply. The test checks the `code` of a rejected request."""

    def __init__(self, client: RawClient, history: History) -> None:
        self.client = client
        self.history = history
        self._numbers = itertools.count(1)

    @classmethod
    def of(cls, server: ServerProcess, history: History) -> RecordingClient:
        return cls(server.raw(), history)

    def request(
        self, command: str, body: Any = None, headers: dict[str, str] | None = None
    ) -> dict[str, Any]:
        """A command that is not recorded."""
        return self.client.call(b"$mq9.AI." + command.encode(), body, headers=headers)

    def record(
        self, request: Request, command: str, body: Any, headers: dict[str, str] | None = None
    ) -> dict[str, Any]:
        reply_subject = b"recorded.%d.%d" % (id(self), next(self._numbers))
        self.history.on_request(reply_subject, request)
        reply = self.request(command, body, headers)
        if reply["error"]:
            assert reply["code"] in CODES, reply
            self.history.rejections[reply["code"]] += 1
        else:
            self.history.replies[reply_subject] = reply
            self.history.acknowledged += isinstance(request, Send)
        return reply

    def send(self, mailbox: str, name: str) -> dict[str, Any]:
        """A SEND with the mq9-msg-id `name`."""
        return self.record(
            Send(mailbox, name), f"MSG.SEND.{mailbox}", body_of(name), {"mq9-msg-id": name}
        )

    def fetch(self, mailbox: str, group: str, limit: int = 100, wait_ms: int = 0) -> list[int]:
        """The ids of the next messages for a group."""
        config = {"num_msgs": limit, "max_wait_ms": wait_ms}
        reply = self.request(
            f"MSG.FETCH.{mailbox}", {"group_name": group, "deliver": "earliest", "config": config}
        )
        assert not reply["error"], reply
        return [message["msg_id"] for message in reply["messages"]]

    def ack(self, mailbox: str, group: str, msg_ids: list[int]) -> dict[str, Any]:
        body = {"group_name": group, "mode": "single", "msg_ids": msg_ids}
        return self.record(Ack(mailbox, group, tuple(msg_ids)), f"MSG.ACK.{mailbox}", body)

    def delete(self, mailbox: str, name: str, msg_id: int) -> dict[str, Any]:
        return self.record(Delete(mailbox, name), f"MSG.DELETE.{mailbox}.{msg_id}", None)

    def wait(self, milliseconds: int) -> None:
        """Give the server time: a long FETCH from an empty mailbox that only this client uses."""
        self.request("MAILBOX.CREATE", {"name": "nothing", "exist_ok": True, "storage": "memory"})
        self.request(
            "MSG.FETCH.nothing", {"deliver": "latest", "config": {"max_wait_ms": milliseconds}}
        )
