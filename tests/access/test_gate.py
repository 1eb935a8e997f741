"""The list of all ways to read or change something, each with the grant that it needs. A way that is not in the list fails."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from broker_node.access.rules.principal import Identity, Principal
from broker_node.commands.request import Command, Request, Scope
from broker_node.installed import COMMANDS, EXTENSIONS, FOLDERS
from broker_node.monitor.http import PAGES
from mq9.errors import Mq9Error
from mq9.protocol.options import SendOptions
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.support.extensions import needs

if "protocols.kafka" in FOLDERS:
    from broker_node.protocols.kafka.client import KafkaClient
    from broker_node.protocols.kafka.messages import APIS

ROOT: Final = Path(__file__).parents[2]
EVE: Final = Identity(Principal("eve"), "key", "")

# Commands, and what a grant must permit. ADDRESS is the mailbox in the subject.
GRANTS: Final = {
    "MAILBOX.CREATE": "manage $mailboxes, or the name of the mailbox",
    "MAILBOX.INFO": "manage ADDRESS",
    "MAILBOX.RESUME": "manage ADDRESS",
    "MAILBOX.UPDATE": "manage ADDRESS",
    "MAILBOX.LS": "receive $mailboxes",
    "MAILBOX.WATCH": "receive $mailboxes",
    "MAILBOX.REMOVE": "manage ADDRESS",
    "MAILBOX.PAUSE": "manage ADDRESS",
    "MAILBOX.PURGE": "manage ADDRESS",
    "GROUP.REMOVE": "receive ADDRESS",
    "MSG.SEND": "send ADDRESS",
    "MSG.FETCH": "receive ADDRESS",
    "MSG.ACK": "receive ADDRESS",
    "MSG.DONE": "receive ADDRESS",
    "MSG.QUERY": "receive ADDRESS",
    "MSG.DELETE": "receive ADDRESS",
    "MSG.CANCEL": "send ADDRESS",
    "MSG.MOVE": "send ADDRESS",
    "MSG.DELAYED": "manage ADDRESS",
    "TASKGROUP.CREATE": "send ADDRESS",
    "TASKGROUP.GET": "send ADDRESS",
    "TASKGROUP.CANCEL": "send ADDRESS",
    "TASK.MOVE": "send ADDRESS",
    "TASK.GET": "send or receive ADDRESS",
    "TASK.CANCEL": "send ADDRESS",
    "TASK.UPDATE": "receive ADDRESS",
    "TASK.SUBMIT": "receive ADDRESS",
    "TASK.TREE": "send or receive ADDRESS",
    "TASK.ANSWER": "send ADDRESS",
    "TASK.STEPS": "send or receive ADDRESS",
    "TASK.TOKEN": "send ADDRESS",
    "TASK.SIGNAL": "send ADDRESS",
    "TASK.HISTORY": "receive ADDRESS",
    "TASK.USAGE": "receive ADDRESS",
    "TASK.SIGNALS": "send or receive ADDRESS",
    "TASK.RETRY": "send ADDRESS",
    "TASK.RESUME": "send ADDRESS",
    "TASK.CORRECT": "send ADDRESS",
    "TASK.DECIDE": "manage ADDRESS",
    "TASK.EMIT": "receive ADDRESS",
    "TASK.STREAM": "send or receive ADDRESS",
    "TASK.LIST": "receive ADDRESS",
    "TASK.COUNT": "receive ADDRESS",
    "TASK.BULK": "receive ADDRESS",
    "TASK.FIND": "receive $mailboxes",
    "TASK.FLOWS": "receive $mailboxes",
    "TASK.DELETE": "manage ADDRESS",
    "OBJECT.PUT": "send or receive ADDRESS",
    "OBJECT.GET": "no grant",  # the id of the object is the permission
    "SCHEDULE.SET": "manage ADDRESS",
    "SCHEDULE.LIST": "manage ADDRESS",
    "SCHEDULE.PAUSE": "manage ADDRESS",
    "SCHEDULE.RUN": "manage ADDRESS",
    "SCHEDULE.REMOVE": "manage ADDRESS",
    "AGENT.REGISTER": "manage $agents",
    "AGENT.REPORT": "manage $agents",
    "AGENT.UNREGISTER": "manage $agents",
    # it renews only agents that the user has attached, and may still manage
    "AGENT.KEEPALIVE": "no grant",
    "AGENT.DISCOVER": "receive $agents",
    "AGENT.EXCLUDE": "manage $agents",
    "AGENT.WATCH": "receive $agents",
    "AGENT.RESOLVE": "no grant",  # it finds only what the client has a right for
    "MAILBOX.MATCH": "no grant",  # the same
    "AGENT.ROUTE": "receive $agents",
    "AGENT.SEND": "receive $agents",
    "WAIT.END": "no grant",  # it ends only requests of its own connection
    "WEBHOOK.SET": "manage ADDRESS",
    "WEBHOOK.GET": "manage ADDRESS",
    "WEBHOOK.REMOVE": "manage ADDRESS",
    "ACCESS.CHECK": "no grant",  # it tells the client only its own rights
    "ACCESS.GET": "manage $access",
    "ACCESS.SET": "manage $access",
    "TENANT.STATE": "manage $access",
    "AUDIT.READ": "receive $audit",
    # only for the users that --peers names. Their calls need grants: see tests/features/federation
    "PEER.HELLO": "no grant",
    "PEER.DATA": "no grant",  # only after PEER.HELLO
    "PEER.PURGE": "manage $peers",
    "PEER.STATUS": "receive $peers",
    "MAILBOX.MSG": "send ADDRESS",
    "MAILBOX.LIST": "receive ADDRESS",
    "MAILBOX.DELETE": "receive ADDRESS",
}

# Options of a message. Those that name other mailboxes need the grant to send there: see test_ways.py.
OPTIONS: Final = {
    "session": "a mailbox",
    "alternatives": "mailboxes",
    "tier": "",
    "inherits_priority": "",
    "key": "",
    "delay_ms": "",
    "debounce": "replaces only a message of the same user",
    "ttl_ms": "",
    "tags": "",
    "idempotency_id": "belongs to the user",
    "needs_cleaning": "",
    "has_unknown": "",
    "task": "",
    "if_generation": "",
    "start_within_ms": "",
    "storage": "",
    "context_bytes": "needs the grant to receive from the session",
    "session_hash": "replaces this grant",
    "capability": "AGENT.SEND finds the mailbox, and then sends like the client",
    "fair_key": "",
    "attempts": "can only lower the limits of the mailbox",
    "task_group": "a secret",
    "task_index": "",
    "reference": "a secret; the conditions of grants and the content policy apply to the object",
    "files": "the same for each file",
    "signal": "only a task of the same user in this mailbox gets it",
    "uses_existing": "returns only a task of the same user",
    "input_digests": "is compared only with a task of the same user",
    "is_imported": "omits the copy for the session, but not the check of its grant",
}

KAFKA: Final = {
    0: "Produce: each record is a SEND or a publication",
    22: "InitProducerId stores nothing",
    1: "Fetch needs the grant of QUERY",
    2: "ListOffsets: the same",
    3: "Metadata: that of QUERY or SEND; a topic that it creates is a MAILBOX.CREATE",
    8: "OffsetCommit: a group of the user, and the grant of QUERY for each topic",
    9: "OffsetFetch: the same",
    10: "FindCoordinator",
    11: "JoinGroup: a group of the user, or of those who know the same owner tokens",
    12: "Heartbeat: the same",
    13: "LeaveGroup: the same",
    14: "SyncGroup: the same",
    15: "DescribeGroups: the same",
    16: "ListGroups: the same; without a login, only groups whose topics the client may list",
    19: "CreateTopics: each topic is a MAILBOX.CREATE",
    32: "DescribeConfigs: the grant of QUERY or SEND for each topic",
    17: "SaslHandshake",
    18: "ApiVersions",
    36: "SaslAuthenticate",
}

HTTP: Final = {
    **dict.fromkeys(
        ("/", "/healthz", "/varz", "/connz", "/subsz", "/mailz", "/backlogz", "/metrics"),
        "no address, no message",
    ),
    **dict.fromkeys(
        ("/agents", "/search"),
        "the grant of DISCOVER: an ordinary connection with the credentials of the request",
    ),
    "/jsz": "sums; names of streams only if they are public, or if clients need no credentials",
    "/historyz": "sums of all mailboxes",
    **dict.fromkeys(("/offsetz", "/groupz"), "no private address, no message"),
    "/console/offsets": "the login of an ordinary connection, and the grant of MAILBOX.INFO for each mailbox",
    "/{any:.*}": "only while the start waits: the reason",
    "/.well-known/ard.json": "the address of the search",
    "/console/login": "a code from the data directory, which works once",
    "/console/connect": "an ordinary connection",
    "/console": "a redirection",
    **dict.fromkeys(("/console/", "/console/{name:[a-z_]+[.][a-z]+}"), "a file"),
}

# Code that opens a mailbox without `Request.mailbox`, or stores a message there, and why it may do this.
PLACES: Final = {
    "broker_node/mailbox/reports/kept_errors.py": "counts deferred tasks for metrics",
    "broker_node/partitions/disk_move.py": "moves the stream of an authorized update",
    "broker_node/commands/agent_mailboxes.py": "creates the mailbox that the request names, for its owner",
    "broker_node/commands/names.py": "only to see whether it exists; agent_resolve.py decides who learns this",
    "broker_node/commands/quarantine.py": "creates the quarantine that the access document names",
    "broker_node/commands/handlers/mailbox_create.py": "the gate decides about the name, and then the handler about the owner",
    "broker_node/commands/handlers/mailbox_remove.py": "the id of a mailbox, with a grant for $mailboxes.ID",
    "broker_node/commands/handlers/msg_delete.py": "finds the mailbox of the request again, after a wait",
    "broker_node/mailbox/operations/returns.py": "reads only the groups; the gate decides about `sends`",
    "broker_node/commands/handlers/msg_send.py": "`Request.mailbox`",
    "broker_node/commands/handlers/object_get.py": "only for the name in the audit log",
    "broker_node/commands/handlers/tenant_state.py": "a user who may manage $access can give itself each grant",
    "broker_node/partitions/tenant_state.py": "the same",
    "broker_node/commands/handlers/wait_end.py": "only to see whether a commit is in progress",
    "broker_node/protocols/mqtt/sessions/session_store.py": "creates the queue of a session, whose address contains the user",
    "broker_node/mailbox/reports/load.py": "only the load, of mailboxes to which the client may send",
    "broker_node/mailbox/reports/stuck.py": "only counts and codes, for the monitoring",
    "broker_node/mailbox/reports/fullness.py": "only sizes, for the monitoring",
    "broker_node/commands/rejections.py": "the request before it has passed the gate, or this one is rejected by it too",
    "broker_node/commands/request.py": "`Request.mailbox`",
    "broker_node/commands/windows.py": "decides like the gate, and the connection has the message",
    "broker_node/features/federation/guests.py": "`admit` for a start; an order needs `send` and a subtask of this peer",
    "broker_node/features/federation/task_outbox.py": "subtasks that have passed the gate for $peers.PEER.ADDRESS, and notes",
    "broker_node/features/federation/inbox.py": "`admit` for the user of the peer",
    "broker_node/features/federation/queue.py": "refused.PEER gets messages that have passed the gate for $peers.PEER.ADDRESS",
    "broker_node/protocols/amqp/routing/exchanges.py": "`require` for the exchange, and `admit` for each copy",
    "broker_node/protocols/amqp/routing/dead_letters.py": "`admit`, with the rights of the author of the queue",
    "broker_node/protocols/amqp/routing/queues.py": "`require` decides about each request of a client",
    "broker_node/protocols/jetstream/api/stream_api.py": "grants.py decides about the stream",
    "broker_node/protocols/jetstream/streams/streams.py": "loads the streams; grants.py decides about a new one",
    "broker_node/protocols/kafka/producers.py": "for the order of batches; the records pass the gate",
    "broker_node/protocols/kafka/topics.py": "`KafkaClient.query` has passed the gate",
    "broker_node/mailbox/archive/archiver.py": "moves messages within the mailbox",
    "broker_node/mailbox/context/context.py": "the gate decides about the grant for the session, and this about its owner token",
    "broker_node/mailbox/operations/dead_letters.py": "`admit`",
    "broker_node/mailbox/mailboxes.py": "finds the mailbox for all others",
    "broker_node/mailbox/writing/mixed_sends.py": "the gate has decided about these subjects, see `ClientAccess.routes`",
    "broker_node/mailbox/operations/reclaimer.py": "deletes what has expired",
    "broker_node/mailbox/former_settings.py": "only checks whether the mailbox exists again",
    "broker_node/mailbox/writing/retention.py": "deletes what no group needs",
    "broker_node/partitions/history/walk.py": "counts and deletes history, for a full disk",
    "broker_node/mailbox/tasks/pressure.py": "only removes finished tasks",
    "broker_node/features/schedules/schedules.py": "`admit` at each run",
    "broker_node/mailbox/reports/search.py": "MAILBOX.LS checks the grant for each mailbox",
    "broker_node/mailbox/operations/sends.py": "the gate decides about `sends` and sessions; `admit` for those of tasks",
    "broker_node/mailbox/tasks/tasks.py": "`admit`; notes name only tasks that the broker has linked",
    "broker_node/mailbox/tasks/events.py": "`may_pass_on` and `admit`, for the copies in a session",
    "broker_node/commands/handlers/task_history.py": "the fence, the context or seal of the task, and `may_pass_on`",
    "broker_node/mailbox/context/entries.py": "`admit`; a worker reads only the entries of its mailbox, and the summary",
    "broker_node/mailbox/tasks/claims.py": "shows only the usage of ancestors, which the broker has linked",
    "broker_node/mailbox/tasks/reviews.py": "`admit` at the SEND, and `check_reviewer`",
    "broker_node/mailbox/tasks/moves.py": "`admit`",
    "broker_node/mailbox/tasks/rerouting.py": "only finds the tasks that `moves.py` then moves",
    "broker_node/mailbox/tasks/waits.py": "`admit`; the message has no content, and stays in the mailbox of its task",
    "broker_node/mailbox/tasks/cleanups.py": "`admit`; the input has passed the gate for the same mailbox",
    "broker_node/mailbox/operations/answers.py": "`admit`",
    "broker_node/commands/handlers/task_retry.py": "`Request.mailbox`",
    "broker_node/commands/handlers/task_submit.py": "the gate decides about `sends`",
    "broker_node/mailbox/writing/transfers.py": "the source has decided",
    "broker_node/mailbox/archive/uploader.py": "moves messages within the mailbox",
    "broker_node/features/webhooks/webhooks.py": "reads no message; `Stops.permits` before each call",
    "broker_node/mailbox/reports/lag_reporter.py": "lets groups apply their own fixed tags",
    "broker_node/monitor/pages.py": "shows counters",
    "broker_node/partitions/partition.py": "the list of public mailboxes",
    "broker_node/commands/handlers/mailbox_msg.py": "`authorize_message`",
    "broker_node/v1/push_dispatcher.py": "the session decides about subscriptions",
    "broker_node/v1/wire.py": "`may_receive`",
}
_OPENS: Final = re.compile(
    r"mailboxes\.(?:find|lookup|by_mailbox_id|create|redefine|remove)\(|(?:writer|delay_queue)\.(?:send|accept|send_burst)\b"
    r"|transfers\.(?:stage|stage_later|check)\(|active\.get\("
)


def _grant(command: Command) -> str:
    if command.permission is None:
        return "no grant"
    what = f"{command.permission} or receive" if command.is_for_receivers else command.permission
    if command.scope is Scope.IN_BODY:
        return f"{what} {command.grant_object.decode()}, or the name of the mailbox"
    return f"{what} {command.grant_object.decode() or 'ADDRESS'}"


def test_every_way_has_a_decision() -> None:
    grants = {
        name: each
        for name, each in GRANTS.items()
        if "features.webhooks" in FOLDERS or "WEBHOOK" not in name
    }
    assert {row.name: _grant(row) for row in COMMANDS.values()} == grants
    assert set(SendOptions.__struct_fields__) == OPTIONS.keys()
    sources = {
        path.relative_to(ROOT).as_posix(): path.read_text()
        for path in (ROOT / "broker_node").rglob("*.py")
    }
    routes = {
        path for text in sources.values() for path in re.findall(r'web\.\w+\("(/[^"]*)"', text)
    }
    routes |= {path for each in EXTENSIONS for path in getattr(each, "pages", ())}
    assert routes | PAGES.keys() == HTTP.keys()
    assert {path for path, text in sources.items() if _OPENS.search(text)} == {
        path for path in PLACES if (ROOT / path).parent.exists()
    }


@needs("protocols.kafka")
def test_kafka_requests_have_a_decision() -> None:
    assert APIS.keys() == KAFKA.keys()


def test_programs_beside_the_broker_are_its_clients() -> None:
    """The gateways for MCP and A2A have the grants of the credentials that they connect with."""
    assert not [
        path
        for path in (ROOT / "mq9" / "integrations").rglob("*.py")
        if "broker_node" in path.read_text()
    ]


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[InProcessBroker]:
    path = tmp_path / "access"
    path.write_text("anyone may manage $mailboxes")
    broker = InProcessBroker(access_file=str(path), embedding="none", audit_retention_s=3600)
    for name in ("target", "target.urgent"):
        broker.client().command("MAILBOX.CREATE", {"name": name})
    yield broker
    broker.close()


def _eve(broker: InProcessBroker, *grants: str) -> InProcessClient:
    broker.broker.access.load("\n".join(grants))
    eve = broker.client()
    eve.access = broker.broker.access.access_of(EVE, "192.0.2.1")
    return eve


def test_commands_need_their_grant(broker: InProcessBroker) -> None:
    """A grant for another mailbox is not enough."""
    rest = {
        Scope.ADDRESS: ".target",
        Scope.ADDRESS_AND_PRIORITY: ".target.low",
        Scope.ADDRESS_AND_ID: ".target.1",
        Scope.SLOT: ".0",
    }
    body: dict[str, Any] = {
        "name": "target",
        "mailbox": "target",
        "group_name": "g",
        "msg_id": 1,
        "document": "",
        "previous": "",
    }
    everything = "eve may send, receive, manage"
    others = (
        f"{everything} other",
        f"{everything} target.urgent",
        "eve may manage $agents.other",
        "eve may publish, subscribe >",
    )
    commands = [
        command
        for command in COMMANDS.values()
        if command.name
        not in (
            "OBJECT.GET",
            "WAIT.END",
            "AGENT.RESOLVE",
            "AGENT.KEEPALIVE",
            "MAILBOX.MATCH",
            "ACCESS.CHECK",
        )
    ]
    for grants in ((), others):
        eve = _eve(broker, *grants)
        for command in commands:
            # The gate reads the whole body of a CREATE, to find its mailbox.
            own = {"name": "target"} if command.scope is Scope.IN_BODY else body
            reply = eve.command(command.name + rest.get(command.scope, ""), own)
            assert reply["code"] in ("FORBIDDEN", 403), (command.name, grants)
    eve = _eve(broker, f"{everything} >", "eve never send, receive, manage target")
    for command in commands:
        if command.scope in rest and command.scope is not Scope.SLOT:
            assert eve.command(command.name + rest[command.scope], body)["code"] in (
                "FORBIDDEN",
                403,
            ), command.name


def test_no_request_avoids_the_gate(broker: InProcessBroker) -> None:
    """A new way to make requests fails, if it forgets to ask."""
    eve = _eve(broker, "eve may send, receive, manage >")
    request = Request(
        broker.broker,
        eve,
        broker.broker.route(b"$mq9.AI.MSG.SEND.target"),
        b"_INBOX.1.x",
        b"",
        b"x",
    )
    broker.broker.process(request)
    broker.loop.run()
    assert eve.decode(b"_INBOX.1.x")["code"] == "INTERNAL"
    assert broker.client().command("MSG.QUERY.target")["messages"] == []


def test_internal_subjects_are_ordinary_ones(broker: InProcessBroker) -> None:
    """Brokers send such requests over their own connections."""
    client = broker.client()
    for subject in (b"$mq9.IN.TRANSFER.STORE", b"$mq9.AI.TRANSFER.STORE"):
        broker.broker.on_command(client, subject, b"_INBOX.1.x", b"", b"x")
        assert client.decode(b"_INBOX.1.x")["code"] == "UNKNOWN_COMMAND"


@pytest.mark.parametrize(
    ("grants", "is_permitted"),
    [
        ((), False),
        (("eve may receive other", "eve may send target"), False),
        (("eve may receive target",), True),
        (("eve may receive target until=2027-01-01",), False),
        (("eve may receive target from=10.0.0.0/8",), False),
        (("eve may receive >", "eve never receive target"), False),
    ],
)
@needs("protocols.kafka")
def test_kafka_topic_needs_the_grant_of_a_query(
    broker: InProcessBroker, grants: tuple[str, ...], is_permitted: bool
) -> None:
    broker.broker.access.load("\n".join(grants))
    client = KafkaClient(broker.broker, 99, "192.0.2.1")
    client.begin(EVE)
    if is_permitted:
        assert client.query("target").is_authorized
        return
    for topic in ("target", "target~AAAAAAAAAAAAAAAAAAAAAAAAAAAA"):
        with pytest.raises(Mq9Error) as failure:
            request = client.query(topic)
            broker.broker.partition.mailboxes.find(request.argument, request.owner_hash)
        assert failure.value.code in ("FORBIDDEN", "MAILBOX_NOT_FOUND")


def test_names_that_end_with_a_priority(broker: InProcessBroker) -> None:
    """The v1 subject names the urgent messages of `box`, or the mailbox `box.urgent` with its own grant and conditions."""
    assert broker.client().command("MAILBOX.CREATE", {"name": "box.urgent"})
    eve = _eve(
        broker,
        "eve may send, receive box",
        "eve may send box.urgent max-bytes=1KiB priority=low",
        "eve may receive box.urgent",
    )
    low = b"NATS/1.0\r\nmq9-priority: low\r\n\r\n"
    assert eve.command("MAILBOX.MSG.box.urgent", b"x", low) == {"msg_id": 1}
    assert eve.command("MAILBOX.MSG.box.urgent", b"x")["code"] == 403
    assert eve.command("MAILBOX.MSG.box.urgent", b"x" * 1025, low)["code"] == 403
    eve.subscribe(b"MAILBOX.MSG.box.urgent")
    assert len(eve.received) == 1
    boss = broker.client()
    broker.broker.access.load("eve may send, receive box")
    eve.access = broker.broker.access.access_of(EVE, "192.0.2.1")
    boss.send("box.urgent", b"secret")
    assert len(eve.received) == 1
