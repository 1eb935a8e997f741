"""`ServiceCall`: one request of a client of the protocol to agents of mq9. Only its connection gets the replies."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final
from zlib import crc32

from broker_node.core import Broker, Client
from broker_node.features.agent_protocols.nats_agents import services, wire
from broker_node.features.agent_protocols.offers import Caller
from broker_node.features.agent_protocols.proxy import (
    CoroutineQueue,
    Json,
    as_text,
    hand_to,
    subscription_of,
)
from mq9.bounds import internal_bound
from mq9.errors import Mq9Error, error
from mq9.nats.frames import Publish

_PAGE: Final = internal_bound("agent_protocols.calls.page", 100)
_CHUNK_CHARS: Final = 16_000
_CODES: Final = {
    "INVALID_REQUEST": 400,
    "PAYLOAD_TOO_LARGE": 400,
    "FORBIDDEN": 403,
    "POLICY_VIOLATION": 403,
    "AGENT_NOT_FOUND": 404,
    "MAILBOX_NOT_FOUND": 404,
    "LIMIT_EXCEEDED": 429,
    "MAILBOX_FULL": 429,
}
_CODES_OF_STATES: Final = {"rejected": 400, "canceled": 409, "failed": 500}


def refuse(broker: Broker, client: Client, reply_to: bytes, failure: Mq9Error) -> None:
    """End a reply with an error."""
    for header in (wire.error_header(_CODES.get(failure.code, 500), failure.text), b""):
        hand_to(broker, client, Publish(reply_to, b"", header, b""))


class ServiceCall(Caller):
    """One request of a client of the protocol to agents of mq9.

    The task continues after the end of the connection, as the work of other agents does (section
    6.7).
    """

    def __init__(self, broker: Broker, client: Client, reply_to: bytes) -> None:
        super().__init__(broker, client)
        self._reply_to = reply_to
        self._sent_chars = self._sent_crc = 0  # of the output of the present attempt

    async def run(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except Mq9Error as failure:
            refuse(self.broker, self.client, self._reply_to, failure)
        self.close()

    async def list_services(self, verb: str, name: str) -> None:
        """Send one reply for each agent that the client may find.

        An error gets no reply, because other services reply too.
        """
        page, count = 0, _PAGE
        while count == _PAGE:
            page += 1
            query = {"tags": [services.TAG], "name": name, "limit": _PAGE, "page": page}
            agents = (await self.call("AGENT.DISCOVER", query))["agents"]
            for agent in agents:
                self._send(services.describe(self.broker, verb, agent))
            count = len(agents)
        self.close()

    async def status(self, name: str) -> None:
        if (await self.find(services.TAG, name))["status"] == "offline":
            raise error("UNAVAILABLE", reason="the agent is offline")
        self._send(services.heartbeat(self.broker, name))

    async def prompt(self, name: str, payload: bytes) -> None:
        if not self.hold(2 * len(payload)):
            raise error("LIMIT_EXCEEDED", reason="bytes of open calls")
        text = wire.prompt_in(payload)
        await self.submit((await self.find(services.TAG, name))["mailbox"], text)
        self._send(wire.chunk("status", "ack"))
        while not self.has_ended:
            items = await self.read()
            if subscription_of(self.broker, self.client, self._reply_to) is None:
                self.cancel("the caller has ended its subscription")
                return
            if not (items or self.has_ended):
                self._send(wire.chunk("status", "working"))  # restarts the time limit of the caller
            for item in items:
                self._pass_on(item)
        self._finish(await self.outcome())

    def _pass_on(self, item: Json) -> None:
        if item["kind"] == "question":
            self.spawn(self._ask(item["value"]))
        elif item["kind"] == "restart":
            self._begin_again()
        else:
            self._respond(as_text(item["value"]))

    def _finish(self, task: Json) -> None:
        """Send the result or the error of a task, and end the reply.

        Callers join all responses, so the result comes without the beginning that was live output.
        """
        if task["state"] != "completed":
            self._send(
                b"",
                wire.error_header(
                    _CODES_OF_STATES.get(task["state"], 500), task.get("reason") or task["state"]
                ),
            )
        elif task.get("result") is not None:
            text = as_text(task["result"])
            if crc32(text[: self._sent_chars].encode()) != self._sent_crc:
                self._begin_again()
            self._respond(text[self._sent_chars :])
        self._send(b"")

    def _begin_again(self) -> None:
        """Start the response again on a new line, because the protocol cannot take back text."""
        if self._sent_chars:
            self._respond("\n")
        self._sent_chars = self._sent_crc = 0

    def _respond(self, text: str) -> None:
        self._sent_chars, self._sent_crc = (
            self._sent_chars + len(text),
            crc32(text.encode(), self._sent_crc),
        )
        for start in range(0, len(text), _CHUNK_CHARS):
            self._send(wire.chunk("response", text[start : start + _CHUNK_CHARS]))

    async def _ask(self, question: Json) -> None:
        """Send a question to the caller, and pass its answer to the task.

        An answer has no reply, so a refused answer causes the question again, with the reason.
        """
        answers: CoroutineQueue[bytes] = CoroutineQueue(self.broker)
        subject = self.listen(partial(_keep_first, answers), wire.INBOXES).decode()
        text = prompt = as_text(question.get("question"))
        if choices := question.get("choices"):
            text = prompt = f"{text} ({' / '.join(map(as_text, choices))})"
        while True:
            self._send(
                wire.chunk(
                    "query", {"id": question["id"], "reply_subject": subject, "prompt": prompt}
                )
            )
            try:
                await self.answer(wire.prompt_in(await answers.get() or b""), question["id"])
            except Mq9Error as failure:
                if failure.code not in ("TASK_CHANGED", "TASK_ENDED"):
                    prompt = f"{failure.text}\n{text}"
                    await self.sleep(1)  # a program may always give the same answer
                    continue
            return

    def _send(self, payload: bytes, header: bytes = b"") -> None:
        hand_to(self.broker, self.client, Publish(self._reply_to, b"", header, payload))


def _keep_first(answers: CoroutineQueue[bytes], message: Publish) -> None:
    if answers.is_awaited:
        answers.put(message.payload)
