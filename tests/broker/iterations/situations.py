"""What clients and operators do to a broker with much data. Each situation gets a new broker."""

import json
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from importlib import import_module
from typing import Any, Final

from broker_node.base.dialect import SDK_NAME
from broker_node.monitor.console import FILES
from mq9.common.config.limits import (
    EMIT_PARTS_MAX,
    FETCH_MESSAGES_MAX,
    OBJECT_PART_BYTES_MAX,
    QUERY_MESSAGES_MAX,
    SENDS_MAX,
    STEPS_MAX,
    TASK_GROUP_PAGE_MAX,
)
from mq9.nats import replies
from mq9.protocol.priority import NORMAL
from tests.broker.iterations.scene import PEER_KEY, Reply, Scene, request, take_replies
from tests.features.federation.linked_sites import End, FederatedSite
from tests.support.nats_in_process import NatsClient

PAYLOAD: Final = b"x" * 256
PHOTO: Final = bytes(range(256)) * 4000
DAY_S: Final = 86_400
WITH_OPERATOR: Final = {"token": "t" * 32}
PREFETCH: Final = 100  # the tasks that a worker leases at once

Situation = Callable[[Scene], None]
SITUATIONS: Final[dict[Situation, dict[str, Any]]] = {}  # each with the settings of its broker


def situation(**settings: Any) -> Callable[[Situation], Situation]:
    def add(function: Situation) -> Situation:
        SITUATIONS[function] = settings
        return function

    return add


def fill(scene: Scene, address: str, count: int, **headers: str | float) -> None:
    scene.prepare([request(f"MSG.SEND.{address}", PAYLOAD, **headers)] * count)


def lease(
    scene: Scene, address: str, count: int, client: NatsClient | None = None, **config: Any
) -> list[Reply]:
    """Let one connection hold this many messages of the group `g`."""
    each = min(count, config.pop("num_msgs", FETCH_MESSAGES_MAX))
    body = {"group_name": "g", "config": {"num_msgs": each, "hold": True, **config}}
    fetched = scene.prepare([request(f"MSG.FETCH.{address}", body)] * (count // each), client)
    return [message for reply in fetched for message in reply["messages"]]


def disconnect(scene: Scene, client: NatsClient) -> None:
    with scene.job("disconnect"):
        client.connection.connection_lost(None)
        scene.host.loop.run()


def info(scene: Scene, address: str) -> Reply:
    return scene.get(f"MAILBOX.INFO.{address}")


def states(scene: Scene, address: str) -> dict[str, int]:
    body: dict[str, Any] = {}
    while "next" in (reply := scene.get(f"TASK.COUNT.{address}", body)):
        body = {"after": reply["next"]}
    return reply["states"]


@contextmanager
def until_reclaimed(scene: Scene, name: str, seconds: float = 0) -> Iterator[None]:
    """After the block, count the iterations until the reclaimer has deleted what the block has left."""
    counts = [scene.host.broker.counters.reclaimed]
    yield

    def has_ended() -> bool:
        counts.append(scene.host.broker.counters.reclaimed)
        return counts[0] < counts[-2] == counts[-1]

    scene.wait(name, seconds, has_ended)


# --- Messages -------------------------------------------------------------------------------------


@situation()
def reading_a_long_mailbox(scene: Scene) -> None:
    many = scene.sizes.messages
    scene.ask("MAILBOX.CREATE", {"name": "box"})
    scene.ask_all([request("MSG.SEND.box", PAYLOAD, msg_id=n) for n in range(1000)])
    scene.ask_all([request("MSG.SEND.box", PAYLOAD, key=n, tags="a,b") for n in range(1000)])
    fill(scene, "box", many - 2000)
    scene.ask("MSG.SEND.box", PHOTO, tags="rare")
    config = {"num_msgs": FETCH_MESSAGES_MAX}
    for start in (1, 1001):
        for more in ({}, {"stream": True}, {"encoding": "text"}):
            body = {"from_id": start, "config": config | more}
            scene.ask_all([request("MSG.FETCH.box", body)])
        scene.ask("MSG.QUERY.box", {"from_id": start, "limit": QUERY_MESSAGES_MAX})
    scene.ask("MSG.QUERY.box", {"tags": ["rare"]})
    scene.ask("MSG.FETCH.box", {"group_name": "rare", "tags": ["rare"]})
    for mode in ("cumulative", "single"):
        fetched = scene.ask("MSG.FETCH.box", {"group_name": "g", "config": config})["messages"]
        ids = [each["msg_id"] for each in fetched]
        scene.ask("MSG.ACK.box", {"group_name": "g", "msg_ids": ids, "mode": mode})
    scene.ask_all([request("MSG.FETCH.box", {"group_name": "window", "config": {"window": 1000}})])
    scene.ask("MAILBOX.INFO.box")
    scene.ask("MAILBOX.UPDATE.box", {"max_deliver": 5})
    scene.ask("MAILBOX.PAUSE.box")
    scene.ask("MAILBOX.RESUME.box")
    scene.ask("MSG.DELETE.box.3000")
    scene.ask("WAIT.END.box", b"_INBOX.other")
    scene.page("/mailz")
    old = scene.connect(name=SDK_NAME)
    scene.ask_all([request("MAILBOX.MSG.box.high", PAYLOAD)], old)
    scene.ask_all([request("MAILBOX.LIST.box")], old)
    scene.ask_all([request("MAILBOX.DELETE.box.3001")], old)
    scene.ask("MAILBOX.PURGE.box", {"what": "messages"})


@situation()
def holding_many_leases(scene: Scene) -> None:
    held = 20_000
    scene.get("MAILBOX.CREATE", {"name": "box"})
    fill(scene, "box", max(held, scene.sizes.messages))
    worker = scene.connect()
    assert len(lease(scene, "box", held, worker)) == held
    disconnect(scene, worker)
    worker = scene.connect()
    assert len(lease(scene, "box", held, worker)) == held
    scene.ask("GROUP.REMOVE.box", {"group_name": "g"})

    assert len(lease(scene, "box", held, ack_wait_ms=5000)) == held
    counters = scene.host.broker.counters
    scene.wait("expired leases", 6, lambda: counters.leases_expired)
    scene.ask("MSG.FETCH.box", {"group_name": "g", "force_deliver": True})

    lease(scene, "box", 2 * FETCH_MESSAGES_MAX, fence=True)
    commits = scene.host.broker.commit.stats.commits
    scene.wait("stored leases", 1, lambda: scene.host.broker.commit.stats.commits > commits)
    lease(scene, "box", held - 3 * FETCH_MESSAGES_MAX)
    with until_reclaimed(scene, "rows of a removed mailbox"):
        scene.ask("MAILBOX.REMOVE.box")


@situation()
def groups_that_read_little(scene: Scene) -> None:
    scene.get("MAILBOX.CREATE", {"name": "box", "group_keep": 60})
    now = {"max_wait_ms": 0}
    scene.get("MSG.FETCH.box", {"group_name": "rare", "tags": {"fixed": "rare"}, "config": now})
    fill(scene, "box", scene.sizes.messages // 2)
    cursor = scene.host.broker.partition.mailboxes.find(b"box", None).groups["rare"].tiers[NORMAL]
    scene.wait("fixed tags", 0, lambda: cursor.floor >= scene.sizes.messages // 2)
    bodies = [{"group_name": f"g{n}", "config": {"num_msgs": 1}} for n in range(300)]
    scene.prepare(request("MSG.FETCH.box", each) for each in bodies)
    scene.ask("MAILBOX.INFO.box")
    scene.wait("unused groups", 600, lambda: not info(scene, "box")["groups"])
    old = scene.connect(name=SDK_NAME)
    with scene.job("pushed messages"):
        old.subscribe("$mq9.AI.MAILBOX.MSG.box.*")
    assert len(old.take()) == scene.sizes.messages // 2


@situation()
def windows(scene: Scene) -> None:
    scene.get("MAILBOX.CREATE", {"name": "box"})
    worker = scene.connect()
    body = {"group_name": "g", "config": {"window": FETCH_MESSAGES_MAX}}
    scene.prepare([request("MSG.FETCH.box", body)], worker)
    scene.ask_all([request("MSG.SEND.box", PAYLOAD)] * FETCH_MESSAGES_MAX)
    subjects = [each.reply.decode().removeprefix("$mq9.AI.") for each in worker.take()]
    scene.ask_all([request(each, b"+ACK") for each in subjects if each], worker)

    fill(scene, "box", FETCH_MESSAGES_MAX)
    worker.write(b"".join(replies.publish(each.reply, b"", b"", b"+ACK") for each in worker.take()))
    mailbox = scene.host.broker.partition.mailboxes.find(b"box", None)
    assert mailbox.staged_acks
    scene.wait("ACKs without a reply", 0, lambda: not mailbox.staged_acks)


@situation()
def readers_that_are_held_back(scene: Scene) -> None:
    scene.get("MAILBOX.CREATE", {"name": "paused"})
    scene.get("MAILBOX.CREATE", {"name": "limited", "rate_limit": 100})
    scene.get("MAILBOX.PAUSE.paused", {"duration": 5})
    body = {"group_name": "g", "config": {"num_msgs": 1, "hold": True, "max_wait_ms": 30_000}}
    worker, counters = scene.connect(), scene.host.broker.counters
    for name, address, total in (("end of a pause", "paused", 200), ("rate limit", "limited", 400)):
        fill(scene, address, 200)
        scene.prepare([request(f"MSG.FETCH.{address}", body)] * 200, worker)
        assert counters.fetched_messages < total
        scene.wait(name, 5, lambda total=total: counters.fetched_messages == total)


@situation()
def messages_with_times(scene: Scene) -> None:
    many = scene.sizes.messages // 5
    scene.get("MAILBOX.CREATE", {"name": "box"})
    delayed = scene.ask_all([request("MSG.SEND.box", PAYLOAD, delay=60, ttl=600)] * 300)
    fill(scene, "box", many, delay=60, ttl=600)
    scene.ask("MSG.DELAYED.box", {})
    scene.ask(f"MSG.MOVE.box.{delayed[0]['delay_id']}", {"delay": 30})
    scene.ask(f"MSG.CANCEL.box.{delayed[1]['delay_id']}")
    scene.wait("delayed messages", 61, lambda: not info(scene, "box")["delayed"])
    scene.wait("expired messages", 700, lambda: not info(scene, "box")["messages"])
    with until_reclaimed(scene, "expired idempotency keys", DAY_S):
        scene.prepare(request("MSG.SEND.box", PAYLOAD, msg_id=n) for n in range(many))


@situation()
def failing_messages(scene: Scene) -> None:
    scene.get("MAILBOX.CREATE", {"name": "dead"})
    scene.get("MAILBOX.CREATE", {"name": "box", "max_deliver": 2, "dead_letter": "dead"})
    fill(scene, "box", FETCH_MESSAGES_MAX)
    for _ in range(2):
        ids = [each["msg_id"] for each in lease(scene, "box", FETCH_MESSAGES_MAX)]
        scene.ask("MSG.ACK.box", {"group_name": "g", "msg_ids": ids, "nack": True})
    scene.ask("MSG.FETCH.box", {"group_name": "g", "config": {"max_wait_ms": 0}})
    scene.wait("dead letters", 0, lambda: info(scene, "dead")["messages"] == FETCH_MESSAGES_MAX)

    scene.get("MAILBOX.CREATE", {"name": "slow", "attempt_timeout": 5})
    fill(scene, "slow", FETCH_MESSAGES_MAX)
    lease(scene, "slow", FETCH_MESSAGES_MAX)
    counters = scene.host.broker.counters
    scene.wait("time limits", 6, lambda: counters.attempts_timed_out == FETCH_MESSAGES_MAX)


@situation(max_mailbox_messages=2000)
def full_mailbox(scene: Scene) -> None:
    scene.get("MAILBOX.CREATE", {"name": "box"})
    fill(scene, "box", 2000)
    for message in lease(scene, "box", 2000)[999::1000]:
        scene.get("MSG.ACK.box", {"group_name": "g", "msg_id": message["msg_id"]})
    scene.ask_all([request("MSG.SEND.box", PAYLOAD)] * 500)
    scene.wait("retention", 0, lambda: info(scene, "box")["messages"] < 2000)


@situation(archive_after_s=60)
def old_messages(scene: Scene) -> None:
    scene.get("MAILBOX.CREATE", {"name": "box", "storage": "archive"})
    fill(scene, "box", 3000)
    scene.wait("archive", 100, lambda: scene.host.broker.counters.archived >= 2000)
    scene.ask("MSG.QUERY.box", {"from_id": 1, "limit": QUERY_MESSAGES_MAX})


@situation()
def files(scene: Scene) -> None:
    scene.get("MAILBOX.CREATE", {"name": "box"})
    name = "5f" * 16
    for part in range(4):
        scene.ask("OBJECT.PUT.box", PHOTO[:OBJECT_PART_BYTES_MAX], object=name, part=part)
    size = 4 * OBJECT_PART_BYTES_MAX
    link = {"id": name, "mailbox": "box", "size": size, "parts": 4, "sha256": "0" * 64}
    scene.get("MSG.SEND.box", {"$object": link}, object=f"{name} 4", ttl=60)
    scene.ask("OBJECT.GET.box", {"id": name, "part": 0})
    with until_reclaimed(scene, "unused files", DAY_S):
        scene.ask("OBJECT.PUT.box", PAYLOAD, object="6f" * 16, part=0)


# --- Mailboxes ------------------------------------------------------------------------------------


@situation(**WITH_OPERATOR)
def many_mailboxes(scene: Scene) -> None:
    names = [f"box.{number}" for number in range(scene.sizes.mailboxes)]
    creations = [
        request("MAILBOX.CREATE", {"name": each, "public": True, "ttl": 3600}) for each in names
    ]
    scene.ask_all(creations[:200])
    scene.prepare(creations[200:])
    scene.ask_all([request(f"MSG.SEND.{each}", PAYLOAD) for each in names])
    worker = scene.connect()
    scene.prepare([request(f"MSG.FETCH.{each}", {"group_name": "g"}) for each in names], worker)
    disconnect(scene, worker)
    scene.ask("MAILBOX.LS", {"limit": 1000})
    scene.ask("MAILBOX.LS", {"all": True, "contains": "none"})
    scene.ask("MAILBOX.MATCH", {"pattern": "box.7.*"})
    scene.ask("MAILBOX.WATCH")
    scene.ask("TASK.FIND", {"state": "failed"})
    scene.wait("backlog report", 10, lambda: scene.host.broker.report().ready == len(names))
    scene.page("/mailz")
    scene.page("/mailz", sort="bytes")
    for path in ("/healthz", "/varz", "/backlogz", "/offsetz", "/groupz"):
        scene.page(path)
    scene.sample_history()
    scene.page("/historyz")
    for accept in ("text/plain", "application/openmetrics-text; version=1.0.0"):
        assert b"mq9_sends" in scene.metrics(accept)
    scene.wait("expired mailboxes", 3600, lambda: not scene.host.broker.report().mailboxes)


@situation()
def many_connections(scene: Scene) -> None:
    scene.get("MAILBOX.CREATE", {"name": "box"})
    clients = [scene.connect() for _ in range(min(scene.sizes.mailboxes, 900))]
    scene.page("/connz", subs="1")
    scene.page("/subsz", subs="1")
    body = {"deliver": "latest", "config": {"max_wait_ms": 5000}}
    for client in clients:
        scene.prepare([request("MSG.FETCH.box", body)], client)
    scene.wait("ended long polls", 6, lambda: take_replies(clients[-1]))
    for client in clients:
        scene.prepare([request("MSG.FETCH.box", body)], client)
    scene.ask("MSG.SEND.box", PAYLOAD)
    assert take_replies(clients[-1])


@situation()
def streams(scene: Scene) -> None:
    for number in range(scene.sizes.mailboxes // 3):
        scene.client.request(f"$JS.API.STREAM.CREATE.s{number}", {"name": f"s{number}"})
    scene.page("/jsz", streams="1", consumers="1")


@situation(webhook_networks="127.0.0.0/8")
def schedules_and_webhooks(scene: Scene) -> None:
    scene.get("MAILBOX.CREATE", {"name": "box"})
    bodies = [
        {"name": f"s{number}", "every": 600, "message": {"payload": "go"}}
        for number in range(scene.sizes.tasks // 2)
    ]
    scene.prepare(request("SCHEDULE.SET.box", each) for each in bodies[1:])
    scene.ask("SCHEDULE.SET.box", bodies[0])
    scene.ask("SCHEDULE.LIST.box", {"limit": 1000})
    scene.wait("schedules", 601, lambda: info(scene, "box")["messages"] >= len(bodies))
    for verb in ("RUN", "PAUSE", "REMOVE"):
        scene.ask(f"SCHEDULE.{verb}.box", {"name": "s0"})
    scene.get("MAILBOX.CREATE", {"name": "empty"})  # Without a message, no webhook is called.
    scene.ask("WEBHOOK.SET.empty", {"url": "http://127.0.0.1/wake"})
    scene.ask("WEBHOOK.GET.empty")
    scene.ask("WEBHOOK.REMOVE.empty")


# --- Tasks ----------------------------------------------------------------------------------------


@situation(**WITH_OPERATOR)
def many_tasks(scene: Scene) -> None:
    many = scene.sizes.tasks
    scene.get("MAILBOX.CREATE", {"name": "jobs"})
    group = scene.ask("TASKGROUP.CREATE.jobs", {"count": many})["group"]
    sends = [
        request("MSG.SEND.jobs", b"1", msg_id=n, task="new", task_group=f"{group}.{n}")
        for n in range(many)
    ]
    scene.ask_all(sends[:300])
    scene.prepare(sends[300:])
    scene.ask("TASK.LIST.jobs", {"limit": 1000})
    scene.ask("TASK.COUNT.jobs", {"filter": {"state": "submitted"}})
    scene.ask("TASK.FIND", {"state": "failed"})
    scene.ask("TASK.FLOWS")

    worker = scene.connect()
    body = {"group_name": "g", "config": {"num_msgs": PREFETCH, "fence": True, "hold": True}}
    scene.ask_all([request("MSG.FETCH.jobs", body)], worker)
    lease(scene, "jobs", many - PREFETCH, worker, num_msgs=PREFETCH, fence=True)
    disconnect(scene, worker)
    scene.wait("expired leases", 11, lambda: states(scene, "jobs") == {"submitted": many})

    bulk = {"action": "cancel", "filter": {"state": "open"}}
    assert scene.ask_pages("TASK.BULK.jobs", bulk)["done"] == many
    scene.ask(f"TASKGROUP.GET.jobs.{group}", {"after": 0, "limit": TASK_GROUP_PAGE_MAX})
    scene.ask("MAILBOX.UPDATE.jobs", {"task_keep": 3600})
    scene.wait("expired tasks", 2 * DAY_S, lambda: not scene.get("TASK.LIST.jobs")["tasks"])


@situation()
def ending_many_tasks(scene: Scene) -> None:
    many = scene.sizes.tasks // 2
    scene.get("MAILBOX.CREATE", {"name": "jobs"})
    group = scene.get("TASKGROUP.CREATE.jobs", {"count": many})["group"]
    scene.prepare(
        request("MSG.SEND.jobs", b"1", task="new", task_group=f"{group}.{n}") for n in range(many)
    )
    scene.ask(f"TASKGROUP.CANCEL.jobs.{group}")
    scene.wait("canceled task group", 0, lambda: states(scene, "jobs") == {"canceled": many})
    bulk = {"action": "delete", "filter": {"state": "canceled"}}
    assert scene.ask_pages("TASK.BULK.jobs", bulk)["done"] == many

    fill(scene, "jobs", many, task="new", ttl=60)
    scene.wait("tasks with expired messages", 61, lambda: "submitted" not in states(scene, "jobs"))
    fill(scene, "jobs", many, task="new")
    scene.ask_pages("TASK.BULK.jobs", {"action": "cancel", "filter": {"state": "open"}})
    bulk = {"action": "retry", "filter": {"state": "canceled"}}
    assert scene.ask_pages("TASK.BULK.jobs", bulk)["done"] == many
    worker = scene.connect()
    lease(scene, "jobs", many, worker, num_msgs=PREFETCH)
    disconnect(scene, worker)
    lease(scene, "jobs", many, num_msgs=PREFETCH, fence=True)
    with until_reclaimed(scene, "rows of a removed mailbox"):
        scene.ask("MAILBOX.REMOVE.jobs")


@situation()
def one_long_task(scene: Scene) -> None:
    many = min(scene.sizes.tasks, 1000)
    import_module("broker_node.registry.passage_index")  # A server imports it on another thread.
    for name in ("jobs", "parts", "chat"):
        scene.get("MAILBOX.CREATE", {"name": name})
    fill(scene, "chat", many)
    with scene.job("context"):
        sent = scene.get("MSG.SEND.jobs", b"1", task="new", session="chat", context=1024)
    task = f"jobs.{sent['task']}"

    def start() -> dict[str, Any]:
        body = {"group_name": "g", "config": {"fence": True, "journal": 2, "version": "1"}}
        return {"fence": scene.ask("MSG.FETCH.jobs", body)["messages"][0]["fence"]}

    fence = start()
    for first in range(0, many, STEPS_MAX):
        steps = [{"kind": "step", "name": f"s{first + n}", "value": n} for n in range(STEPS_MAX)]
        scene.ask(f"TASK.UPDATE.{task}", fence | {"steps": steps})
    scene.prepare(request(f"TASK.UPDATE.{task}", fence | {"event": n}) for n in range(many))
    scene.prepare(request(f"TASK.SIGNAL.{task}", {"name": "s", "value": n}) for n in range(many))
    child = {"sends": [{"to": "parts", "payload": "1"}]}
    scene.prepare(
        request(f"TASK.SUBMIT.{task}", fence | child | {"key": f"k{n}"}) for n in range(many // 2)
    )
    scene.ask(f"TASK.SUBMIT.{task}", fence | child | {"key": "last"})
    sends = [{"to": "chat", "payload": "1"}] * SENDS_MAX
    scene.ask(f"TASK.UPDATE.{task}", fence | {"event": 0, "sends": sends}, msg_id="sends")
    scene.ask(f"TASK.SIGNAL.{task}", {"name": "s"})
    scene.ask(f"TASK.EMIT.{task}", fence | {"number": 1, "parts": ["word "] * EMIT_PARTS_MAX})
    scene.ask(f"TASK.USAGE.{task}", fence | {"model_calls": 1})
    scene.ask(f"TASK.HISTORY.{task}", fence | {"append": {"items": ["hello"]}}, msg_id="entry")
    scene.ask(f"TASK.HISTORY.{task}", fence)
    scene.ask(f"TASK.GET.{task}", {"after": 0, "limit": 1000, "details": True, "why": True})
    scene.ask(f"TASK.STEPS.{task}", {"values": True, "limit": 1000})
    scene.ask(f"TASK.SIGNALS.{task}", {"after": 0})
    scene.ask(f"TASK.STREAM.{task}")
    scene.ask(f"TASK.TREE.{task}")
    scene.ask(f"TASK.TOKEN.{task}")

    pause = {"pause": {"reason": "the calls differ", "call": "c1"}}
    scene.ask(f"TASK.UPDATE.{task}", fence | pause)
    scene.ask(f"TASK.RESUME.{task}")
    generation = scene.ask(f"TASK.UPDATE.{task}", start() | pause)["generation"]
    scene.ask(f"TASK.DECIDE.{task}", {"decision": "run", "if_generation": generation})
    question = {"state": "input-required", "event": "Go on?", "ask": {"type": "boolean"}}
    scene.ask(f"TASK.UPDATE.{task}", start() | question)
    scene.ask(f"TASK.ANSWER.{task}", {"answer": True})
    caller = scene.connect()
    waiting = {"after": 1_000_000, "max_wait_ms": 30_000}
    scene.prepare([request(f"TASK.GET.{task}", waiting)] * many, caller)
    with scene.job("waiting callers"):
        scene.host.advance(31)
    assert len(take_replies(caller)) == many
    scene.ask(f"TASK.CANCEL.{task}")
    scene.wait("canceled subtasks", 0, lambda: "submitted" not in states(scene, "parts"))
    scene.ask(f"TASK.RETRY.{task}", {"from_step": "s1"})
    scene.ask(f"TASK.CANCEL.{task}")
    scene.ask(f"TASK.CORRECT.{task}", b"2", retry='{"from_step":""}')
    scene.ask(f"TASK.CANCEL.{task}")
    with until_reclaimed(scene, "rows of a deleted task"):
        scene.ask(f"TASK.DELETE.{task}")
    delayed = scene.get("MSG.SEND.jobs", b"1", task="new", delay=3600)["task"]
    scene.ask(f"TASK.MOVE.jobs.{delayed}", {"delay": 60})


# --- Agents and administration --------------------------------------------------------------------


@situation()
def many_agents(scene: Scene) -> None:
    lease_id = "7c1e4b0a9d3f4e62"
    cards = [
        {
            "name": f"agent{n}",
            "description": f"Translates text {n}",
            "heartbeat": 10,
            "instance": "a",
        }
        for n in range(scene.sizes.agents)
    ]
    registrations = [request("AGENT.REGISTER", each, lease=lease_id) for each in cards]
    scene.ask_all(registrations[:100])
    scene.prepare(registrations[100:])
    scene.ask("AGENT.REGISTER", {"name": "baker", "description": "Bakes bread", "heartbeat": 10})
    scene.ask(
        "AGENT.REPORT", {"name": "agent1", "status": "online", "instance": "a"}, lease=lease_id
    )
    scene.ask("AGENT.KEEPALIVE", {"lease": lease_id})
    scene.ask("AGENT.DISCOVER", {"limit": 1000})
    scene.ask("AGENT.DISCOVER", {"text": "translates", "explain": True, "limit": 50})
    listed = scene.http("/agents", query={"pageSize": "100"})
    assert len(json.loads(listed.body)["items"]) == 100
    found = scene.http("/search", body={"query": {"text": "translates"}, "pageSize": 100})
    assert len(json.loads(found.body)["results"]) == 100
    assert scene.http("/.well-known/ard.json").status == 200
    scene.ask("AGENT.WATCH")
    scene.ask("AGENT.RESOLVE", {"name": "baker"})
    scene.ask("AGENT.ROUTE", capability="translate text")
    scene.ask("AGENT.SEND", PAYLOAD, capability="bake bread")
    scene.ask("AGENT.EXCLUDE", {"name": "baker", "exclusion": "excluded"})
    scene.ask("AGENT.UNREGISTER", {"name": "baker"})
    offline = {"status": "online", "limit": 1}
    scene.wait("silent agents", 600, lambda: not scene.get("AGENT.DISCOVER", offline)["total"])


@situation(**WITH_OPERATOR, audit_retention_s=3600, cluster_name="eu", peers="us")
def administration(scene: Scene) -> None:
    names = [f"acme.{number}" for number in range(scene.sizes.mailboxes)]
    scene.prepare(request("MAILBOX.CREATE", {"name": each}) for each in names)
    previous = scene.ask("ACCESS.GET")["document"]
    grants = "".join(f"user{number} may send acme.{number}\n" for number in range(100))
    scene.ask("ACCESS.SET", {"document": previous + grants, "previous": previous})
    scene.ask("ACCESS.CHECK", {"mail_address": names[0]})
    scene.ask("TENANT.STATE.0", {"name": "acme"})
    scene.ask("AUDIT.READ.0", {"offset": 0, "limit": 1000})
    scene.ask_all([request("MSG.SEND.acme.0@us", PAYLOAD)] * 300)
    scene.ask("PEER.STATUS")
    assert scene.ask("PEER.PURGE", {"mail_address": "acme.0@us"})["removed"]
    log = scene.host.broker.partition.audit
    assert log is not None
    scene.wait("old audit events", 2 * DAY_S, lambda: log.logs[0].first_offset >= len(names))


@situation(**WITH_OPERATOR)
def console(scene: Scene) -> None:
    assert scene.http("/console/").status == 200
    script = {"name": next(FILES.glob("*.js")).name}
    assert scene.http("/console/{name:[a-z_]+[.][a-z]+}", match_info=script).status == 200
    assert scene.http("/console/connect").status == 200
    assert b"has expired" in scene.http("/console/login", headers={"Mq9-Code": "old"}).body
    # After the login, a tenant would get the rows of /offsetz.
    operator = {"Authorization": f"Bearer {WITH_OPERATOR['token']}"}
    assert b"others read /offsetz" in scene.http("/console/offsets", headers=operator).body


@situation(**WITH_OPERATOR, cluster_name="eu", peers="us")
def messages_from_a_peer(scene: Scene) -> None:
    many = scene.sizes.tasks
    scene.get("MAILBOX.CREATE", {"name": "box"})
    peer = scene.connect(PEER_KEY)
    scene.ask_all([request("PEER.HELLO", {"name": "us", "to": "eu", "release": "1.0"})], peer)
    with closing(FederatedSite("us", "eu")) as site:
        end = End(site.federation(), "eu")
        site.operator.send_run("box@eu", [(b"", PAYLOAD)] * many)

        def exchange() -> bool:
            site.loop.advance(1)
            while end.chunks:
                with scene.job("PEER.DATA"):
                    peer.publish("$mq9.AI.PEER.DATA", end.chunks.popleft())
                for chunk in peer.take():
                    end.link.feed(chunk.payload)
                site.loop.run()
            return bool(info(scene, "box")["messages"] == many)

        scene.wait("PEER.DATA", 0, exchange)
