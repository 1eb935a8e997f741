"""`Instance`: a service `agents` of a client, as an agent of the registry.

The instance asks the service for its $SRV.INFO, and registers the agent. It gets tasks while
heartbeats arrive, and while the client subscribes to the endpoint `prompt`.

A task becomes a prompt. Of the chunks in the reply, a `response` is live output and a part of the
result, and a `query` is a question. An empty message ends the reply.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec

from broker_node.core import Broker, Client, Subscription
from broker_node.features.agent_protocols.attempt import Attempt, Failure
from broker_node.features.agent_protocols.nats_agents import wire
from broker_node.features.agent_protocols.proxy import (
    CoroutineQueue,
    hand_to,
    queue_groups,
    subscription_of,
)
from broker_node.features.agent_protocols.worker import Worker
from mq9.common.config.limits import FOREIGN_RESULT_BYTES_MAX
from mq9.nats.frames import Publish
from mq9.protocol.headers import header_dict

_START_S: Final = 0.5  # A service subscribes to $SRV before it has its endpoints.
_DRAIN_S: Final = 2  # A service that stops can still finish its replies.
_TOKENS: Final = 5  # of agents.VERB.AGENT.OWNER.NAME
_FINAL_CODES: Final = ("400", "401", "403", "404")  # The same prompt would fail again.
_CHUNK_BYTES: Final = 200  # what a waiting chunk needs beside its payload
_CHUNKS_PER_SLICE: Final = 100

_Replies = CoroutineQueue[Publish | Failure]  # to one prompt


class Instance(Worker):
    """One instance of a service `agents`, as a worker.

    It begins with the subscription to its $SRV.INFO subject, so after a reconnect it need not wait
    for a heartbeat.
    """

    def __init__(
        self, broker: Broker, client: Client, sub: Subscription, on_closed: Callable[[], object]
    ) -> None:
        super().__init__(broker, client)
        self._sub = sub
        self._on_closed = on_closed
        self._prompt = wire.Endpoint("", "")  # empty until the agent has its name
        self._beat_name = ""  # the agent's name in the subject of its heartbeats
        self._interval_s: float = wire.INTERVAL_S
        self._beat_s = broker.clock.monotonic_s()  # the time of the last heartbeat
        self._events: CoroutineQueue[None] = CoroutineQueue(broker)
        self._accepted: set[Attempt] = set()  # those to which the agent is replying
        self._free_s = 0.0  # when it has last finished one
        self.spawn(self._follow())

    def on_heartbeat(self, subject: bytes, interval_s: float) -> None:
        if not self.is_listening():
            self.check()  # The worker looks later, and then sees the heartbeat that is set below.
        self._beat_s = self.broker.clock.monotonic_s()
        self._interval_s = max(interval_s, 1)
        self._beat_name = subject.removeprefix(wire.HEARTBEAT_PREFIX).decode(errors="replace")
        self.on_change()

    def on_change(self) -> None:
        """Wake `_follow`, after a heartbeat or the end of the subscription."""
        self._events.wake()

    def on_closing(self) -> None:
        super().on_closing()
        self._on_closed()

    def is_listening(self) -> bool:
        return self._left_s() > 0 and self._has_endpoint()

    def has_other_instances(self) -> bool:
        if self._has_endpoint():
            return False  # This connection itself may be the only member of the queue group.
        return wire.SERVICE in queue_groups(self.broker, self.client, self._prompt.subject.encode())

    def _has_endpoint(self) -> bool:
        if not self.name:
            return False
        return subscription_of(self.broker, self.client, self._prompt.subject.encode()) is not None

    def _left_s(self) -> float:
        """Return the time until the service has missed too many heartbeats."""
        deadline_s = self._beat_s + wire.BEATS_MISSED_MAX * self._interval_s
        return deadline_s - self.broker.clock.monotonic_s()

    async def _follow(self) -> None:
        """Ask the service for its name, and watch its heartbeats, until it unsubscribes."""
        inbox = self.listen(self._on_info, wire.INBOXES)
        if not self._beat_name:
            await self._events.get(_START_S)
        while self._sub.is_active:
            if not self.name:
                hand_to(self.broker, self.client, Publish(self._sub.subject, inbox, b"", b""))
            left_s = self._left_s()
            if left_s > 0:
                await self._events.get(min(left_s, wire.INTERVAL_S))
            else:
                self.check()
                await self._events.get()
        if self.attempts:
            await self.sleep(_DRAIN_S)
        self.close()

    def _on_info(self, message: Publish) -> None:
        """Register the agent with the first usable reply to $SRV.INFO."""
        info = wire.decode(message.payload, wire.Info)
        if self.name or info is None:
            return
        if not info.metadata.get("protocol_version", "").startswith("0."):
            return
        prompt = next(
            (each for each in info.endpoints if each.name == "prompt" and each.subject), None
        )
        if prompt is None:
            return
        tokens = prompt.subject.split(".")
        has_name_in_subject = len(tokens) == _TOKENS and tokens[:2] == ["agents", "prompt"]
        name = ".".join(tokens[2:]) if has_name_in_subject else self._beat_name
        if not name:
            return
        self._prompt = prompt
        fields = {
            "description": info.description or "",
            "version": info.version,
            "metadata": info.metadata,
            "protocol": "nats-agents",
        }
        self.announce(name, fields)

    # --- One prompt -------------------------------------------------------------------------------

    async def perform(self, attempt: Attempt) -> object:
        replies: _Replies = CoroutineQueue(self.broker)
        inbox = attempt.listen(partial(self._on_reply, attempt, replies), wire.INBOXES)
        prompt = Publish(self._prompt.subject.encode(), inbox, b"", self._request(attempt.text))
        if not hand_to(self.broker, self.client, prompt):
            raise Failure("the agent has gone offline")
        try:
            return await self._read(attempt, replies)
        finally:
            if attempt in self._accepted:
                self._accepted.remove(attempt)
                self._free_s = self.broker.clock.monotonic_s()

    def _request(self, text: str) -> bytes:
        """Return the payload of a prompt, or raise Failure if the endpoint would refuse it.

        A caller must check what the endpoint declares (section 5.4).
        """
        envelope = wire.envelope_of(text)
        declared = self._prompt.metadata or {}
        payload = msgspec.json.encode(envelope)
        if not envelope["prompt"]:
            raise Failure("this agent needs a text that is not empty", "rejected")
        if envelope.get("attachments") and declared.get("attachments_ok") == "false":
            raise Failure("this agent takes no attachments", "rejected")
        max_payload = declared.get("max_payload")
        size_bytes_max = wire.size_of(max_payload) or self.broker.settings.max_payload
        if len(payload) > size_bytes_max:
            reason = f"the input is larger than the max_payload of this agent ({max_payload})"
            raise Failure(reason, "rejected")
        if declared.get("min_sender_trust", "any") != "any":
            raise Failure("this agent takes only prompts that their sender has signed", "rejected")
        return payload

    def _on_reply(self, attempt: Attempt, replies: _Replies, message: Publish) -> None:
        """Queue a chunk, an error, or the end of the reply. Other headers alone mean nothing."""
        if replies.items and isinstance(replies.items[-1], Failure):
            return
        failure = _failure_in(message)
        if failure is None and not attempt.hold(len(message.payload) + _CHUNK_BYTES):
            failure = Failure("the broker has no room for the reply of the agent")
        if failure is not None:
            replies.put(failure)
            attempt.stop_asking()
        elif message.payload:
            replies.put(Publish(b"", b"", b"", message.payload))
        elif not message.header:
            replies.put(Publish(b"", b"", b"", b""))
            attempt.stop_asking()

    async def _next(self, attempt: Attempt, replies: _Replies) -> bytes:
        """Return the next chunk of the reply, or empty bytes at its end.

        Raises Failure for an error of the agent, or if it is silent for too long.

        Many agents take one prompt after the other, so the time of a prompt does not run while the
        agent works on another one.
        """
        while (reply := await replies.get(wire.SILENCE_S)) is None:
            is_busy = (
                self._accepted or self.broker.clock.monotonic_s() < self._free_s + wire.SILENCE_S
            )
            if attempt in self._accepted or not is_busy:
                raise Failure(f"the agent has sent nothing for {wire.SILENCE_S} seconds")
        if isinstance(reply, Failure):
            raise reply
        self._accepted.add(attempt)
        # The payload stays counted until the attempt closes, because `_read` may keep its text.
        attempt.hold(-_CHUNK_BYTES)
        return reply.payload

    async def _read(self, attempt: Attempt, replies: _Replies) -> object:
        """Read a reply to its end, and return the result. Unknown chunks are ignored."""
        text = bytearray()
        attachments: list[Any] = []
        unsent: list[str] = []  # live output
        size_bytes = 0
        while payload := await self._next(attempt, replies):
            chunk = wire.decode(payload, wire.Chunk) or wire.Chunk("", "")
            content = wire.Content(chunk.data) if isinstance(chunk.data, str) else chunk.data
            if chunk.type == "response":
                size_bytes += len(payload if content.attachments else content.text.encode())
                if size_bytes > min(FOREIGN_RESULT_BYTES_MAX, self.broker.settings.max_payload):
                    raise Failure("the reply of the agent is too large for a result", "failed")
                text += content.text.encode()
                attachments += content.attachments or ()
                unsent.append(content.text)
            if chunk.type == "query" or not replies.items or len(unsent) == _CHUNKS_PER_SLICE:
                await attempt.output(*unsent)
                unsent.clear()
            if chunk.type == "query" and content.reply_subject:
                await self._answer_query(attempt, content)
        await attempt.output(*unsent)
        return {"text": text.decode(), "attachments": attachments} if attachments else text.decode()

    async def _answer_query(self, attempt: Attempt, query: wire.Content) -> None:
        """Ask the caller of the task, and send its answer to the agent."""
        answer = await attempt.ask(query.prompt)
        if answer is None:
            return
        payload = msgspec.json.encode(wire.envelope_of(answer))
        hand_to(self.broker, self.client, Publish(query.reply_subject.encode(), b"", b"", payload))


def _failure_in(message: Publish) -> Failure | None:
    """Return the error in the headers of a reply, if it has one."""
    headers = {name.title(): value for name, value in header_dict(message.header).items()}
    if (code := headers.get(wire.ERROR_CODE)) is None:
        return None
    body = wire.decode(message.payload, wire.ErrorBody) or wire.ErrorBody()
    reason = f"{code} {body.message or headers.get(wire.ERROR_TEXT, '')}"
    return Failure(reason, "rejected" if code in _FINAL_CODES else "", body.retry_after_s)
