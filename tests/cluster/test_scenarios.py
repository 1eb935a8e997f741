r"""Replication scenarios as text: what a leader and its replicas send to each other. `scenarios/*.txt` contains them.

    # A title, then comments.
    > lead a isr=ab      `a` leads the slot in the next epoch, and `a` and `b` are in sync; the other brokers follow
    > write one          a client sends a message to the leader
    > deliver            deliver all messages, or only those of one follower: `deliver b`
    > stop b             `b` does not reach the others, and what is on its way to it is lost
    > start b            it has started again, with the data on its disk
    > damage b           `b` has found a corrupt record
    > isr abc            the meta service has changed the in-sync set
    > wait 2             seconds pass

Below a command is everything that happens because of it: messages between brokers, replies to clients, and requests to the meta
service. `pytest --rewrite-transcripts` updates these lines; review the diff. At the end, all brokers that run must have the same
rows as the leader.
"""

from pathlib import Path
from typing import Any

import pytest

from broker_node.cluster.replication.follower import Follower
from broker_node.cluster.replication.leader import Leader
from broker_node.cluster.replication.shard_log import ShardLog
from broker_node.storage.interface import Table
from broker_node.storage.records import with_checksum
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import peer_pb2 as peer
from mq9.errors import Mq9Error
from tests.cluster.stub_host import (
    INCARNATIONS,
    KEYS,
    SLOT,
    StubHost,
    StubLink,
    message_keys,
)

SCENARIOS = sorted(Path(__file__).parent.glob("scenarios/*.txt"))


class ScenarioHost(StubHost):
    """A broker that can be unreachable, or reach nobody."""

    def __init__(self, name: str, running: set[str]) -> None:
        super().__init__(name)
        self._running = running

    def link_incarnation(self, node: str) -> int:
        return super().link_incarnation(node) if {node, self.node} <= self._running else 0


class Scenario:
    """Three brokers with one slot. `events` is what has happened since the last command."""

    def __init__(self) -> None:
        self.running = set(INCARNATIONS)
        self.hosts = {name: ScenarioHost(name, self.running) for name in INCARNATIONS}
        self.view = meta.Slot(slot=SLOT, replicas="abc")
        self.leader: Leader | None = None
        self.followers: dict[str, Follower] = {}
        self.events: list[str] = []
        self._writes = iter(KEYS)

    def run(self, command: str) -> list[str]:
        """Execute a command. Returns what has happened."""
        self.events = []
        name, *arguments = command.split()
        getattr(self, f"_on_{name}")(*arguments)
        self._run_loops()
        return self.events

    def check_rows(self) -> None:
        """All running brokers must have the rows of the leader."""
        assert self.leader is not None
        expected = message_keys(self.hosts[self.leader.node])
        assert {name: message_keys(self.hosts[name]) for name in self.running} == dict.fromkeys(
            self.running, expected
        )

    def _run_loops(self) -> None:
        for name, host in self.hosts.items():
            host.loop.run()
            self.events += [
                f"{name} requests the in-sync set {''.join(isr)}" for isr in host.isr_requests
            ]
            host.isr_requests.clear()

    # --- Commands -------------------------------------------------------------------------------------------------

    def _on_lead(self, name: str, isr: str) -> None:
        if self.leader is not None:
            self.leader.end()
        self._change_view(epoch=self.view.epoch + 1, primary=name, isr=isr.removeprefix("isr="))
        for each in INCARNATIONS:
            self._restart(each)
        self.followers.pop(name)
        self.leader = Leader(
            self.hosts[name], self.view, ShardLog(self.hosts[name].store, range(SLOT, SLOT + 1))
        )
        self.leader.begin()

    def _restart(self, name: str) -> None:
        host = self.hosts[name]
        host.sent.clear()
        self.followers[name] = Follower(
            host,
            ShardLog(host.store, range(SLOT, SLOT + 1)),
            self.followers[name].epoch if name in self.followers else 0,
        )

    def _on_write(self, text: str) -> None:
        assert self.leader is not None
        key = next(self._writes)
        self.leader.commit.batch.put(Table.MESSAGE, key, with_checksum(key, text.encode()))
        self.leader.commit.then(self._on_committed, text)

    def _on_committed(self, failure: Mq9Error | None, text: str) -> None:
        self.events.append(
            f"the client of {text!r} gets its reply"
            if failure is None
            else f"the client of {text!r} gets {failure.code}"
        )

    def _on_stop(self, name: str) -> None:
        self.running.discard(name)
        if self.leader is not None and name in self.followers:
            self.leader.on_link_down(name)
            self._lose(name)

    def _lose(self, name: str) -> None:
        assert self.leader is not None
        host = self.hosts[self.leader.node]
        host.sent = [message for message in host.sent if message[0] != name]

    def _on_start(self, name: str) -> None:
        self.running.add(name)
        self._restart(name)
        if self.leader is not None:
            self.leader.on_link_up(name)

    def _on_damage(self, name: str) -> None:
        self.followers[name].invalidate()

    def _on_isr(self, isr: str) -> None:
        assert self.leader is not None
        self._change_view(isr=isr)
        self.leader.on_slot_changed(self.view)

    def _change_view(self, **changes: Any) -> None:
        view = meta.Slot()
        view.CopyFrom(self.view)
        view.ver += 1
        view.ClearField("isr")
        view.MergeFrom(meta.Slot(**changes))
        self.view = view

    def _on_wait(self, seconds: str) -> None:
        for host in self.hosts.values():
            host.clock.advance(float(seconds))
        if self.leader is not None:
            self.leader.tick()

    # --- Messages -------------------------------------------------------------------------------------------------

    def _on_deliver(self, *names: str) -> None:
        """Deliver messages and their replies in order, until there are none left."""
        assert self.leader is not None
        leader, host = self.leader, self.hosts[self.leader.node]
        self._run_loops()
        while messages := [message for message in host.sent if not names or message[0] in names]:
            node, kind, message = messages[0]
            host.sent.remove(messages[0])
            self.events.append(f"{leader.node} -> {node}  {_describe(message)}")
            link = StubLink(leader.node)
            follower = self.followers[node]
            (follower.on_append if kind == "appends" else follower.on_snapshot_part)(link, message)
            self._run_loops()
            for ack in link.acks:
                self.events.append(f"{node} -> {leader.node}  {_describe(ack)}")
                if leader.on_ack(node, ack):
                    self.events.append(f"{leader.node} does not lead any more")
                self._run_loops()


def _describe(message: Any) -> str:
    """A message in one line."""
    match message:
        case peer.CopyRows() if message.digest:
            return f"the digest of part {message.part} of a snapshot"
        case peer.AppendAck(differs=True):
            return f"part {message.offset} differs"
        case peer.CopyRows():
            return f"part {message.part} of a snapshot{', the last one' if message.last else ''}"
        case peer.AppendAck(result=peer.AppendAck.PART_STORED) if not message.HasField("position"):
            return f"PART_STORED {message.offset}"
        case peer.AppendAck():
            needs = ", needs a snapshot" if message.position.needs_snapshot else ""
            return f"{peer.AppendAck.Result.Name(message.result)} {message.offset}{needs}"
        case peer.Append(repair=True):
            return f"repair from {message.previous} to {message.offset}"
        case peer.Append() if message.probe:
            return f"probe: the last entry is {message.offset}"
    return f"entry {message.offset} of epoch {message.epoch}"


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_scenario(path: Path, request: pytest.FixtureRequest) -> None:
    text = path.read_text()
    scenario = Scenario()
    lines: list[str] = []
    for line in text.splitlines():
        if line.startswith("> "):
            lines += [line, *(f"    {event}" for event in scenario.run(line[2:]))]
        elif not line.startswith("    "):
            lines.append(line)
    if request.config.getoption("--rewrite-transcripts"):
        path.write_text("\n".join(lines) + "\n")
    else:
        assert lines == text.splitlines()
    scenario.check_rows()
