"""Agents whose fitness the test decides, on one server or in a cluster. tests/registry checks who really fits."""

import itertools
import json
from typing import Any

from msgspec.structs import replace

from broker_node.registry.fit.query import (
    FITS,
    LESS_FIT,
    Candidate,
    Evidence,
    Fit,
    FitQuery,
    Match,
    OnFit,
)
from broker_node.storage.interface import Table
from broker_node.storage.layout import StepRow
from mq9.errors import Mq9Error
from mq9.testing.broker import header_block
from tests.support.later import BrokersWithUsers

Reply = dict[str, Any]
MESSAGES_MAX = 20  # of each mailbox
ONE_JOB = Evidence(0.5, "", frozenset(), wording=1, opening=(1,))  # all agents have it


class Fleet:
    """It stands for the registry of each broker. The name of an agent is its address."""

    def __init__(self, scene: BrokersWithUsers) -> None:
        self.scene, self.advance = scene, scene.host.advance
        self.agents: dict[str, Candidate] = {}
        self.failure: Mq9Error | None = None
        self.is_registered = False  # whether `add` also tells the real registry
        self.queries: list[FitQuery] = []
        self._moments = itertools.count(1)  # the order in which agents come and go
        self.connect()

    def connect(self) -> None:
        self.clients = [host.client() for host in self.scene.brokers]
        self.client, self.worker = self.clients[0], self.scene.host.client()
        self.find_mailbox_owner = self.scene.host.broker.registry.find_mailbox_owner
        for host in self.scene.brokers:
            host.broker.agents = self  # type: ignore[assignment]  # stands in for the registry

    def fit(self, query: FitQuery, done: OnFit) -> None:
        self.queries.append(query)
        found = [
            each
            for each in self.agents.values()
            if each.name.startswith(query.prefix) and not (query.without_gone and each.is_gone)
        ]
        if query.without_gone and all(each.verdict != FITS for each in found):
            found = [replace(each, verdict=FITS) for each in found if each.verdict == LESS_FIT]
        fit = Fit(
            tuple(sorted(found, key=lambda each: -each.confidence)),
            query.threshold,
            is_ordered=query.min_confidence == 0,
            matches=tuple(Match(each, ONE_JOB) for each in found),
        )
        self.scene.host.loop.call_soon(lambda: done(self.failure, fit))

    def create(self, address: str) -> None:
        assert not self.worker.command("MAILBOX.CREATE", {"name": address})["error"]

    def add(self, *names: str, confidence: float = 0.9, verdict: str = FITS) -> None:
        for name in names:
            self.create(name)
            self.agents[name] = Candidate(name, name, confidence, "", "online", True, True, verdict)
            self.change(name, known_since_ms=next(self._moments))
            if self.is_registered:
                self._tell_registry("register", name)

    def stop(self, name: str) -> None:
        self.change(name, is_available=False, left_ms=next(self._moments))
        self._tell_registry("report", name, status="offline")

    def start(self, name: str) -> None:
        self.change(name, is_available=True, is_gone=False, left_ms=0)
        self._tell_registry("report", name)

    def unregister(self, name: str) -> None:
        del self.agents[name]
        self._tell_registry("unregister", name)

    def _tell_registry(self, verb: str, name: str, **fields: str) -> None:
        """The real registry knows whether the agent of a task is present."""
        [leader] = [
            host for host in self.scene.brokers if host.broker.find_partition(name.encode())[1]
        ]
        replies: list[object] = []
        body = json.dumps({"name": name, **fields}).encode()
        getattr(leader.broker.registry, verb)(body, lambda failure, *_: replies.append(failure))
        leader.loop.run_until(lambda: bool(replies))
        assert replies == [None]

    def change(self, name: str, **fields: Any) -> None:
        self.agents[name] = replace(self.agents[name], **fields)

    def fill(self, address: str, count: int = MESSAGES_MAX) -> None:
        for _ in range(count):
            assert not self.worker.send(address, b"other")["error"]

    def submit(self, **headers: Any) -> Reply:
        return self.client.command("AGENT.SEND", b"work", header_of(task="new", **headers))

    def submit_together(self, ids: list[str], **headers: Any) -> list[Reply]:
        """At the same time, through all brokers."""
        clients = [self.clients[index % len(self.clients)] for index in range(len(ids))]
        blocks = [header_of(task="new", msg_id=each, **headers) for each in ids]
        subjects = [
            client.publish("AGENT.SEND", b"work", block)
            for client, block in zip(clients, blocks, strict=True)
        ]
        self.scene.host.loop.run()
        return [client.decode(subject) for client, subject in zip(clients, subjects, strict=True)]

    def route(self, **headers: Any) -> Reply:
        return self.client.command("AGENT.ROUTE", b"", header_of(**headers))

    def status(self, sent: Reply) -> Reply:
        """That of the place where the task is now."""
        reply = self.client.command(
            f"TASK.GET.{sent['mail_address']}.{sent['task']}", {"why": True}
        )
        return (
            self.status(sent | {"mail_address": reply["moved_to"]})
            if "moved_to" in reply
            else sent | reply
        )

    def take(self, address: str) -> Reply:
        config = {"num_msgs": 1, "fence": True, "hold": True, "ack_wait_ms": 3_600_000}
        reply = self.worker.command(
            f"MSG.FETCH.{address}", {"group_name": "g", "deliver": "earliest", "config": config}
        )
        return reply["messages"][0] | {"mail_address": address}

    def poll(self, address: str) -> None:
        """An idle worker asks for work."""
        config = {"num_msgs": 1, "fence": True, "max_wait_ms": 60_000}
        self.scene.host.client().publish(
            f"MSG.FETCH.{address}", {"group_name": "g", "deliver": "earliest", "config": config}
        )
        self.advance(0)

    def on_task(self, command: str, taken: Reply, **fields: Any) -> Reply:
        return self.worker.command(
            f"TASK.{command}.{taken['mail_address']}.{taken['task']}",
            {"fence": taken["fence"], **fields},
        )

    def reject(self, address: str) -> None:
        assert not self.on_task("UPDATE", self.take(address), state="rejected")["error"]
        self.advance(1)

    def counts(self, *addresses: str) -> list[int]:
        return [self.worker.command(f"MAILBOX.INFO.{each}")["messages"] for each in addresses]

    def pins(self) -> list[bytes]:
        return [
            key
            for key in self.scene.host.broker.store.keys(Table.STEP, b"", b"\xff", 1000)
            if key[8] == StepRow.PIN
        ]


def header_of(capability: str = "pay an invoice", **headers: Any) -> bytes:
    wanted = {
        name: headers.pop(name)
        for name in ("min_confidence", "wait_for_offline", "tags")
        if name in headers
    }
    return header_block(
        capability=capability, **headers, **({"agent_filter": json.dumps(wanted)} if wanted else {})
    )


def item_of(**headers: str) -> Reply:
    """An item of `sends` for a capability."""
    names = {f"mq9-{name.replace('_', '-')}": text for name, text in headers.items()}
    return {"to": "", "payload": "work", "headers": {"mq9-capability": "pay an invoice", **names}}


def verdicts(routing: Reply) -> dict[str, str]:
    return {each["agent"]: each["verdict"] for each in routing["candidates"]}
