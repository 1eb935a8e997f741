"""`ServiceCall`: one request of a client of the protocol to agents of mq9.

Only the connection of that client gets the replies. A prompt opens a task, and its reply is a
stream of chunks, which an empty message ends:

    status     the task is stored, or still runs
    response   live output, or the result
    query      a question, with a subject for its answer

Numbers of sections are those of the protocol's specification.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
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
from mq9.common.config.bounds import internal_bound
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
    header = wire.error_header(_CODES.get(failure.code, 500), failure.text)
    hand_to(broker, client, Publish(reply_to, b"", header, b""))
    hand_to(broker, client, Publish(reply_to, b"", b"", b""))


class ServiceCall(Caller):
    """One request of a client of the protocol to agents of mq9.

    The task continues after the end of the connection, as the work of other agents does (section
    6.7).
    """

    def __init__(self, broker: Broker, client: Client, reply_to: bytes) -> None:
        super().__init__(broker, client)
        self._reply_to = reply_to
        # The length and the checksum of the present attempt's output show whether the result begins
        # with that output.
        self._sent_chars = 0
        self._sent_crc = 0

    async def run(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run `prompt` or `status`, send its error to the client, and close."""
        try:
            await work()
        except Mq9Error as failure:
            refuse(self.broker, self.client, self._reply_to, failure)
        self.close()

    async def list_services(self, verb: str, name: str) -> None:
        """Send one reply for each agent that the client may find.

        An error gets no reply, because other services reply too.
        """
        for page in count(1):
            query = {"tags": [services.TAG], "name": name, "limit": _PAGE, "page": page}
            agents = (await self.call("AGENT.DISCOVER", query))["agents"]
            for agent in agents:
                self._send(services.describe(self.broker, verb, agent))
            if len(agents) != _PAGE:
                break
        self.close()

    async def status(self, name: str) -> None:
        """Reply with a heartbeat of the agent, unless it is offline."""
        agent = await self.find(services.TAG, name)
        if agent["status"] == "offline":
            raise error("UNAVAILABLE", reason="the agent is offline")
        self._send(services.heartbeat(self.broker, name))

    async def prompt(self, name: str, payload: bytes) -> None:
        """Open a task for the agent, and stream its output, its questions and its result."""
        if not self.hold(2 * len(payload)):
            raise error("LIMIT_EXCEEDED", reason="bytes of open calls")
        text = wire.prompt_in(payload)
        agent = await self.find(services.TAG, name)
        await self.submit(agent["mailbox"], text)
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
        """Send an item of TASK.STREAM to the caller."""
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
            code = _CODES_OF_STATES.get(task["state"], 500)
            self._send(b"", wire.error_header(code, task.get("reason") or task["state"]))
        elif task.get("result") is not None:
            text = as_text(task["result"])
            continues_output = crc32(text[: self._sent_chars].encode()) == self._sent_crc
            if not continues_output:
                self._begin_again()
            self._respond(text[self._sent_chars :])
        self._send(b"")

    def _begin_again(self) -> None:
        """Start the response again on a new line, because the protocol cannot take back text."""
        if self._sent_chars:
            self._respond("\n")
        self._sent_chars = self._sent_crc = 0

    def _respond(self, text: str) -> None:
        self._sent_chars += len(text)
        self._sent_crc = crc32(text.encode(), self._sent_crc)
        for start in range(0, len(text), _CHUNK_CHARS):
            self._send(wire.chunk("response", text[start : start + _CHUNK_CHARS]))

    async def _ask(self, question: Json) -> None:
        """Send a question to the caller, and pass its answer to the task.

        An answer has no reply, so a refused answer causes the question again, with the reason.
        """
        answers: CoroutineQueue[bytes] = CoroutineQueue(self.broker)
        subject = self.listen(partial(_keep_first, answers), wire.INBOXES).decode()
        text = as_text(question.get("question"))
        if choices := question.get("choices"):
            text = f"{text} ({' / '.join(map(as_text, choices))})"
        prompt = text
        while True:
            query = {"id": question["id"], "reply_subject": subject, "prompt": prompt}
            self._send(wire.chunk("query", query))
            try:
                payload = await answers.get() or b""
                await self.answer(wire.prompt_in(payload), question["id"])
            except Mq9Error as failure:
                if failure.code in ("TASK_CHANGED", "TASK_ENDED"):
                    return  # The question is not open any more.
                prompt = f"{failure.text}\n{text}"
                await self.sleep(1)  # A program may always give the same answer.
            else:
                return

    def _send(self, payload: bytes, header: bytes = b"") -> None:
        hand_to(self.broker, self.client, Publish(self._reply_to, b"", header, payload))


def _keep_first(answers: CoroutineQueue[bytes], message: Publish) -> None:
    """Queue the first answer to a query, and drop those that nobody waits for."""
    if answers.is_awaited:
        answers.put(message.payload)
