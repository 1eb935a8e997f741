"""`Instance`: a service `agents` of a client, as an agent of the registry. A task for it becomes a prompt."""

from __future__ import annotations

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
from mq9.limits import FOREIGN_RESULT_BYTES_MAX
from mq9.nats.frames import Publish
from mq9.protocol.headers import header_dict

_START_S: Final = 0.5  # a service subscribes to $SRV before it has its endpoints
_DRAIN_S: Final = 2  # a service that stops can still finish its replies
_TOKENS: Final = 5  # of agents.VERB.AGENT.OWNER.NAME
_FINAL_CODES: Final = ("400", "401", "403", "404")  # the same prompt would fail again
_CHUNK_BYTES: Final = 200  # what a waiting chunk needs beside its payload
_CHUNKS_PER_TURN: Final = 100


class Instance(Worker):
    """One instance of a service `agents`, as a worker.

    It begins with the subscription to its $SRV.INFO subject, so after a reconnect it need not wait
    for a heartbeat.
    """

    def __init__(
        self, broker: Broker, client: Client, sub: Subscription, on_closed: Callable[[], object]
    ) -> None:
        super().__init__(broker, client)
        self._sub, self._on_closed = sub, on_closed
        self._prompt = wire.Endpoint("", "")
        self._beat_name = ""
        self._interval_s: float = wire.INTERVAL_S
        self._beat_s = broker.clock.monotonic_s()
        self._events: CoroutineQueue[None] = CoroutineQueue(broker)
        self._accepted: set[Attempt] = set()  # those to which the agent is replying
        self._free_s = 0.0  # when it has last finished one
        self.spawn(self._follow())

    def on_heartbeat(self, subject: bytes, interval_s: float) -> None:
        if not self.is_listening():
            self.check()
        self._beat_s, self._interval_s = self.broker.clock.monotonic_s(), max(interval_s, 1)
        self._beat_name = subject.removeprefix(wire.HEARTBEAT_PREFIX).decode(errors="replace")
        self.on_change()

    def on_change(self) -> None:
        self._events.wake()

    def on_closing(self) -> None:
        super().on_closing()
        self._on_closed()

    def is_listening(self) -> bool:
        return self._left_s() > 0 and self._has_endpoint()

    def has_other_instances(self) -> bool:
        return not self._has_endpoint() and wire.SERVICE in queue_groups(
            self.broker, self.client, self._prompt.subject.encode()
        )

    def _has_endpoint(self) -> bool:
        return (
            bool(self.name)
            and subscription_of(self.broker, self.client, self._prompt.subject.encode()) is not None
        )

    def _left_s(self) -> float:
        return (
            self._beat_s
            + wire.BEATS_MISSED_MAX * self._interval_s
            - self.broker.clock.monotonic_s()
        )

    async def _follow(self) -> None:
        inbox = self.listen(self._on_info, wire.INBOXES)
        if not self._beat_name:
            await self._events.get(_START_S)
        while self._sub.is_active:
            if not self.name:
                hand_to(self.broker, self.client, Publish(self._sub.subject, inbox, b"", b""))
            if (left_s := self._left_s()) <= 0:
                self.check()
            await self._events.get(min(left_s, wire.INTERVAL_S) if left_s > 0 else None)
        if self.attempts:
            await self.sleep(_DRAIN_S)
        self.close()

    def _on_info(self, message: Publish) -> None:
        info = wire.decode(message.payload, wire.Info)
        if (
            self.name
            or info is None
            or not info.metadata.get("protocol_version", "").startswith("0.")
        ):
            return
        prompt = next(
            (each for each in info.endpoints if each.name == "prompt" and each.subject), None
        )
        if prompt is None:
            return
        tokens = prompt.subject.split(".")
        is_usual = len(tokens) == _TOKENS and tokens[:2] == ["agents", "prompt"]
        if name := ".".join(tokens[2:]) if is_usual else self._beat_name:
            self._prompt = prompt
            fields = {
                "description": info.description or "",
                "version": info.version,
                "metadata": info.metadata,
            }
            self.announce(name, {**fields, "protocol": "nats-agents"})

    # --- One prompt -----------------------------------------------------------------------------------------------

    async def perform(self, attempt: Attempt) -> object:
        replies: CoroutineQueue[Publish | Failure] = CoroutineQueue(self.broker)
        inbox = attempt.listen(partial(self._on_reply, attempt, replies), wire.INBOXES)
        if not hand_to(
            self.broker,
            self.client,
            Publish(self._prompt.subject.encode(), inbox, b"", self._request(attempt.text)),
        ):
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
        envelope, declared = wire.envelope_of(text), self._prompt.metadata or {}
        payload = msgspec.json.encode(envelope)
        if not envelope["prompt"]:
            raise Failure("this agent needs a text that is not empty", "rejected")
        if envelope.get("attachments") and declared.get("attachments_ok") == "false":
            raise Failure("this agent takes no attachments", "rejected")
        if len(payload) > (
            wire.size_of(declared.get("max_payload")) or self.broker.settings.max_payload
        ):
            raise Failure(
                f"the input is larger than the max_payload of this agent ({declared.get('max_payload')})",
                "rejected",
            )
        if declared.get("min_sender_trust", "any") != "any":
            raise Failure("this agent takes only prompts that their sender has signed", "rejected")
        return payload

    def _on_reply(
        self, attempt: Attempt, replies: CoroutineQueue[Publish | Failure], message: Publish
    ) -> None:
        if replies.items and isinstance(replies.items[-1], Failure):
            return
        failure = _failure_in(message)
        if failure is None and not attempt.hold(len(message.payload) + _CHUNK_BYTES):
            failure = Failure("the broker has no room for the reply of the agent")
        if failure or message.payload or not message.header:
            replies.put(failure or Publish(b"", b"", b"", message.payload))
            if failure or not message.payload:
                attempt.stop_asking()

    async def _next(self, attempt: Attempt, replies: CoroutineQueue[Publish | Failure]) -> bytes:
        """Return the next reply of the agent, or raise Failure if it is silent for too long.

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
        attempt.hold(-_CHUNK_BYTES)
        return reply.payload

    async def _read(self, attempt: Attempt, replies: CoroutineQueue[Publish | Failure]) -> object:
        text, attachments, unsent = bytearray(), list[Any](), list[str]()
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
            if chunk.type == "query" or not replies.items or len(unsent) == _CHUNKS_PER_TURN:
                await attempt.output(*unsent)
                unsent.clear()
            if (
                chunk.type == "query"
                and content.reply_subject
                and (answer := await attempt.ask(content.prompt)) is not None
            ):
                reply = msgspec.json.encode(wire.envelope_of(answer))
                hand_to(
                    self.broker,
                    self.client,
                    Publish(content.reply_subject.encode(), b"", b"", reply),
                )
        await attempt.output(*unsent)
        return {"text": text.decode(), "attachments": attachments} if attachments else text.decode()


def _failure_in(message: Publish) -> Failure | None:
    headers = {name.title(): value for name, value in header_dict(message.header).items()}
    if (code := headers.get(wire.ERROR_CODE)) is None:
        return None
    body = wire.decode(message.payload, wire.ErrorBody) or wire.ErrorBody()
    reason = f"{code} {body.message or headers.get(wire.ERROR_TEXT, '')}"
    return Failure(reason, "rejected" if code in _FINAL_CODES else "", body.retry_after_s)
