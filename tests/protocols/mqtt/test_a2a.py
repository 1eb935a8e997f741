"""A2A over MQTT in both directions, with clients in this process."""

import json
from itertools import product
from typing import Any
from uuid import uuid4

import pytest

from broker_node.protocols.mqtt.wire.packets import Properties, Publish, Reason
from tests.cluster.in_process_cluster import SLOTS, ClusterBroker
from tests.protocols.mqtt.simulated import SimulatedDevice
from tests.support.asking import Family
from tests.support.later import BrokersWithUsers

pytest.importorskip(
    "broker_node.features.agent_protocols.a2a_mqtt", reason="the feature can be removed"
)

Json = dict[str, Any]
PLACE, NAME = "acme/plant/weather", "acme.plant.weather"
CARDS, REQUESTS, REPLIES = (
    f"$a2a/v1/discovery/{PLACE}",
    f"$a2a/v1/request/{PLACE}",
    "$a2a/v1/reply/acme/plant/app/1",
)
CARD = '{ "name": "Weather",\r\n "description": "Forecasts", "n": 1.0, "signatures": [{"protected": "e30", "signature": "AA"}]}'
OFFLINE = (("a2a-status", "offline"), ("a2a-status-source", "lwt"))
TOPICS = "eve may publish, subscribe $a2a.>\nboss may manage $agents.>"


@pytest.fixture(autouse=True)
def _one_registry(scene: BrokersWithUsers) -> None:
    """These brokers do not search together."""
    scene.host.broker.agents = scene.brokers[-1].broker.agents
    wait_for_registry(scene)


def wait_for_registry(scene: BrokersWithUsers) -> None:
    """Each run of the loop also waits for its thread."""
    run = scene.host.loop.run

    def run_all() -> None:
        run()
        while scene.brokers[-1].broker.registry._in_progress:
            run()

    scene.host.loop.run = run_all


def command(scene: BrokersWithUsers, name: str, /, **body: object) -> Json:
    reply = scene.client("boss").command(name, body)
    assert not reply["error"], reply
    return reply


def statuses(scene: BrokersWithUsers) -> list[str]:
    scene.host.loop.run()
    return [each["status"] for each in command(scene, "AGENT.DISCOVER", status="any")["agents"]]


def device(
    scene: BrokersWithUsers, client_id: str, *patterns: str, **options: Any
) -> SimulatedDevice:
    made = SimulatedDevice(scene.host, client_id, **options)
    scene.exits.callback(made.close)
    if patterns:
        assert set(made.subscribe(*patterns)) == {1}
    return made


def take(client: SimulatedDevice) -> list[Publish]:
    packets = client.take()
    client.ack(*packets)
    return packets


def move_slots(scene: BrokersWithUsers) -> None:
    if isinstance(scene.host, ClusterBroker):
        for leader, slot in product("ab", range(SLOTS)):
            scene.host.cluster.move(slot, leader)


# --- Agents of the profile ----------------------------------------------------------------------------------------------


def start_agent(scene: BrokersWithUsers, **options: Any) -> SimulatedDevice:
    will = Publish(CARDS, CARD.encode(), 1, True, properties=Properties(user=OFFLINE))
    agent = device(scene, PLACE, REQUESTS, will=will, **options)
    assert agent.publish(CARDS, CARD.encode(), retain=True) == 0
    return agent


def submit(scene: BrokersWithUsers) -> str:
    return f"{NAME}.{scene.client('boss').send(NAME, b'Oslo', task='new')['task']}"


def respond(
    agent: SimulatedDevice, request: Publish, state: str = "", text: str = "", **fields: object
) -> None:
    status = {"state": f"TASK_STATE_{state}", "message": {"parts": [{"text": text}]}}
    payload, asked = (
        json.dumps(fields or {"result": {"statusUpdate": {"status": status}}}).encode(),
        request.properties,
    )
    assert (
        agent.publish(asked.response_topic or "", payload, correlation_data=asked.correlation_data)
        == 0
    )


def message_in(request: Publish) -> Json:
    return json.loads(request.payload)["params"]["message"]


def test_task_has_output_a_question_and_a_result(scene: BrokersWithUsers) -> None:
    agent, observer = start_agent(scene), device(scene, "observer", REQUESTS, "$a2a/v1/reply/#")
    task = submit(scene)
    [first] = take(agent)
    respond(agent, first, "WORKING", "looking")
    respond(agent, first, "INPUT_REQUIRED", "When?")
    part, question = command(scene, f"TASK.STREAM.{task}", questions=True)["parts"]
    assert (part["value"], question["value"]["question"]) == ("looking", "When?")
    move_slots(scene)
    command(scene, f"TASK.ANSWER.{task}", answer="today")
    scene.host.advance(2)
    [second] = take(agent)
    assert (message_in(second)["taskId"], message_in(second)["parts"]) == (
        message_in(first)["taskId"],
        [{"text": "today"}],
    )
    respond(agent, first, "FAILED", "late")
    for text in ("sun", "ny"):
        respond(
            agent,
            second,
            result={"artifactUpdate": {"artifact": {"parts": [{"text": text}]}, "append": True}},
        )
    respond(agent, second, "COMPLETED")
    assert command(scene, f"TASK.GET.{task}")["result"] == "sunny"
    assert not take(observer)


def test_registry_follows_the_retained_card(scene: BrokersWithUsers) -> None:
    agent = start_agent(scene, session_expiry_s=0)
    assert statuses(scene) == ["online"]
    assert (
        json.loads(command(scene, "AGENT.DISCOVER")["agents"][0]["agent_info"])["agent_card"]
        == CARD
    )
    agent.close()
    scene.host.advance(1)
    assert statuses(scene) == ["offline"]
    tool = device(scene, "tool", CARDS)
    assert [(each.payload.decode(), each.properties.user) for each in take(tool)] == [
        (CARD, OFFLINE)
    ]
    assert (
        tool.publish(CARDS, b"", retain=True)
        == tool.publish(CARDS, b"", retain=True)
        == tool.publish(CARDS, b"{}")
        == 0
    )
    assert tool.publish(CARDS, b"[" * 5000, retain=True) == Reason.IMPLEMENTATION_ERROR
    assert statuses(scene) == []
    assert tool.publish(CARDS, CARD.encode("utf-8-sig"), retain=True, message_expiry_s=5) == 0
    assert statuses(scene) == ["online"]
    scene.host.advance(7)
    assert statuses(scene) == []


@pytest.mark.slow
def test_task_waits_until_the_session_continues(scene: BrokersWithUsers) -> None:
    start_agent(scene).close()
    task = submit(scene)
    if not isinstance(scene.host, ClusterBroker):
        scene.host.restart()
        wait_for_registry(scene)
    move_slots(scene)
    scene.host.advance(100)
    agent = device(scene, PLACE)
    respond(agent, *take(agent), result={"message": {"parts": [{"data": {"sun": 1}}]}})
    assert command(scene, f"TASK.GET.{task}")["result"] == {"sun": 1}


@pytest.mark.slow
def test_card_that_a_tool_removes_does_not_return(scene: BrokersWithUsers) -> None:
    agent, tool = device(scene, PLACE, REQUESTS), device(scene, "tool")
    tool.publish(CARDS, CARD.encode(), retain=True)
    submit(scene)
    scene.host.advance(2)
    respond(agent, *take(agent), "COMPLETED")
    tool.publish(CARDS, b"", retain=True)
    scene.host.advance(30)
    assert statuses(scene) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "reply", [{"state": "FAILED"}, {"error": {"code": -32004}}, {"result": {"task": 7}}]
)
def test_failure_is_repeated_with_a_new_id(scene: BrokersWithUsers, reply: Json) -> None:
    agent, task = start_agent(scene), submit(scene)
    [first] = take(agent)
    respond(agent, first, **reply)
    scene.host.advance(10)
    second = take(agent)[-1]
    assert message_in(second)["taskId"] != message_in(first)["taskId"]
    respond(agent, second, error={"code": -32602, "message": "no city"})
    assert command(scene, f"TASK.GET.{task}")["state"] == "rejected"


@pytest.mark.slow
def test_silent_agent_is_asked_again_and_canceled(scene: BrokersWithUsers) -> None:
    agent, task = start_agent(scene), submit(scene)
    scene.host.advance(17)
    first, second = take(agent)
    assert message_in(first) == message_in(second)
    assert first.properties.correlation_data != second.properties.correlation_data
    respond(agent, first, "SUBMITTED")
    scene.host.advance(31)
    [probe] = take(agent)
    respond(agent, probe, error={"code": -32005})
    command(scene, f"TASK.CANCEL.{task}")
    assert [json.loads(each.payload)["method"] for each in (probe, *take(agent))] == [
        "GetTask",
        "CancelTask",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("missing", ["", "manage $agents.acme.>", "receive acme.>"])
def test_agent_needs_its_grants(scene: BrokersWithUsers, missing: str) -> None:
    scene.grant(
        TOPICS,
        *(
            f"eve may {each}"
            for each in ("manage $agents.acme.>", "receive acme.>")
            if each != missing
        ),
    )
    command(scene, "MAILBOX.CREATE", name=NAME)
    agent = start_agent(scene, user="eve")
    submit(scene)
    assert len(take(agent)) == (not missing)


@pytest.mark.slow
def test_topics_need_their_grants(scene: BrokersWithUsers) -> None:
    scene.grant(
        "eve may publish $a2a.v1.request.>",
        "eve may subscribe $a2a.v1.reply.acme.>",
        "eve may publish >",
    )
    app = device(scene, "app", REPLIES, user="eve")
    assert app.publish(REQUESTS, response_topic=REPLIES) == 0
    assert (
        app.publish(REQUESTS, response_topic=CARDS)
        == app.publish(CARDS, retain=True)
        == Reason.NOT_AUTHORIZED
    )


# --- Agents of mq9 ------------------------------------------------------------------------------------------------------


def offer(scene: BrokersWithUsers, name: str = NAME, **fields: object) -> None:
    command(scene, "AGENT.REGISTER", name=name, tags=["offer:a2a-mqtt"], **fields)


def ask(app: SimulatedDevice, method: str, **params: object) -> list[Json]:
    payload = json.dumps({"id": 1, "method": method, "params": params}).encode()
    assert app.publish(REQUESTS, payload, response_topic=REPLIES, correlation_data=b"\xff \0") == 0
    return responses(app)


def responses(app: SimulatedDevice) -> list[Json]:
    packets = take(app)
    assert all(each.properties.correlation_data == b"\xff \0" for each in packets)
    return [json.loads(each.payload) for each in packets]


def new_message(text: str = "Oslo", **fields: str) -> Json:
    return {
        "messageId": text,
        "taskId": str(uuid4()),
        "contextId": "talk 1",
        "parts": [{"text": text}],
        **fields,
    }


def fetch(scene: BrokersWithUsers) -> list[Json]:
    config = {"fence": True, "max_wait_ms": 0}
    return command(
        scene, f"MSG.FETCH.{NAME}", group_name="workers", deliver="earliest", config=config
    )["messages"]


def states_in(replies: list[Json]) -> list[str]:
    return [
        each["result"]["statusUpdate"]["status"]["state"].removeprefix("TASK_STATE_")
        for each in replies
    ]


def test_caller_answers_only_if_it_is_an_approver(scene: BrokersWithUsers) -> None:
    offer(scene)
    scene.grant(
        "eve may send, publish, subscribe >",
        "eve may receive $agents",
        "eve may publish, subscribe $a2a.>",
    )
    app, message = device(scene, "app", REPLIES, user="eve"), new_message()
    ask(app, "SendMessage", message=message)
    family = Family(scene.host.client().command, NAME)
    family.ask("Celsius?", approvers=["eve"])
    family.ask("Refund?", approvers=["boss"])
    responses(app)
    for text in ("first", "second"):
        last = ask(app, "SendMessage", message=new_message(text, taskId=message["taskId"]))[-1]
    assert (family.answers(), "only these may answer" in str(last)) == (['"first"'], True)


def test_request_is_one_task_with_a_question(scene: BrokersWithUsers) -> None:
    offer(scene)
    app, message = device(scene, "app", REPLIES, "$a2a/v1/reply/#"), new_message()
    assert states_in(ask(app, "SendMessage", message=message)) == ["SUBMITTED"]
    [job] = fetch(scene)
    task = f"{NAME}.{job['task']}"
    command(scene, f"TASK.EMIT.{task}", fence=job["fence"], number=1, parts=["looking"])
    command(scene, f"TASK.UPDATE.{task}", fence=job["fence"], state="input-required", event="When?")
    assert states_in(responses(app)) == ["WORKING", "INPUT_REQUIRED"]
    move_slots(scene)
    assert states_in(ask(app, "SendMessage", message=message))[-1] == "INPUT_REQUIRED"
    assert (
        ask(app, "SendMessage", message=message | {"contextId": "other"})[0]["error"]["code"]
        == -32602
    )
    assert states_in(
        ask(app, "SendMessage", message=new_message("today", taskId=message["taskId"]))
    ) == ["SUBMITTED"]
    [answer] = fetch(scene)
    assert (job["payload"], answer["payload"]) == ("Oslo", '"today"')
    command(scene, f"TASK.UPDATE.{task}", fence=answer["fence"], state="completed", result="sunny")
    artifact, end = responses(app)
    assert (artifact["result"]["artifactUpdate"]["artifact"]["parts"], states_in([end])) == (
        [{"text": "sunny"}],
        ["COMPLETED"],
    )
    assert ask(app, "GetTask", id=message["taskId"])[0]["result"]["contextId"] == "talk 1"


@pytest.mark.slow
def test_one_message_id_for_all_texts_repeats_nothing(scene: BrokersWithUsers) -> None:
    offer(scene)
    app, message = device(scene, "app", REPLIES), new_message()
    ask(app, "SendMessage", message=message)
    family = Family(scene.host.client().command, NAME)
    for question in ("Refund 5?", "Refund 5000?"):
        family.ask(question, type="boolean")
    responses(app)
    for text, wait_s in (("yes", 0), ("yes", 0), ("yes", 700), ("no", 0)):
        scene.host.advance(wait_s)  # The longest wait outlasts the broker's deduplication.
        ask(app, "SendMessage", message=message | {"parts": [{"text": text}]})
    assert family.answers() == ["true", "false"]


def test_requester_approves_only_what_it_has_got(scene: BrokersWithUsers) -> None:
    offer(scene)
    app, message = device(scene, "app", REPLIES), new_message()
    at_once = {"configuration": {"returnImmediately": True}}
    ask(app, "SendMessage", message=message, **at_once)

    def approve() -> Json:
        yes = new_message("yes", taskId=message["taskId"], messageId=str(uuid4()))
        return ask(app, "SendMessage", message=yes, **at_once)[-1]

    for question in ("Pay 5?", "Pay 5000?"):
        [job] = fetch(scene)
        form = {"state": "input-required", "event": question, "ask": {"type": "boolean"}}
        command(scene, f"TASK.UPDATE.{NAME}.{job['task']}", fence=job["fence"], **form)
        reply = approve()
    assert ("needs the id" in reply["error"]["message"], fetch(scene)) == (True, [])
    assert "Pay 5000?" in str(ask(app, "GetTask", id=message["taskId"]))
    assert "error" not in approve()
    [job] = fetch(scene)
    failure = {"msg_id": job["msg_id"], "outcome": "dead", "reason": "KeyError: secret"}
    command(scene, f"MSG.ACK.{NAME}", group_name="workers", **failure)
    scene.host.advance(1)
    status = ask(app, "GetTask", id=message["taskId"])[0]["result"]["status"]
    assert status["message"]["parts"] == [{"text": "KeyError"}]


@pytest.mark.parametrize("binding", ["JSONRPC", "urn:mq9:a2a:v1"])
def test_question_of_a_subtask_is_one_of_the_task(scene: BrokersWithUsers, binding: str) -> None:
    offer(
        scene,
        agent_card={
            "supportedInterfaces": [{"url": f"mq9://broker/{NAME}", "protocolBinding": binding}]
        },
    )
    app, message = device(scene, "app", REPLIES), new_message()
    ask(app, "SendMessage", message=message)
    family = Family(scene.host.client().command, NAME)
    family.ask({"unit": "Celsius?"}, type="boolean")
    assert states_in(responses(app)) == ["INPUT_REQUIRED"]
    status = ask(app, "GetTask", id=message["taskId"])[0]["result"]["status"]
    assert (status["state"], status["message"]["parts"]) == (
        "TASK_STATE_INPUT_REQUIRED",
        [{"data": {"unit": "Celsius?"}}],
    )
    ask(app, "SendMessage", message=new_message("yes", taskId=message["taskId"]))
    assert family.answers() == ["true"]
    assert (
        ask(app, "GetTask", id=message["taskId"])[0]["result"]["status"]["state"]
        == "TASK_STATE_WORKING"
    )


@pytest.mark.slow
def test_executor_gets_and_returns_a2a(scene: BrokersWithUsers) -> None:
    offer(
        scene,
        agent_card={
            "supportedInterfaces": [
                {"url": f"mq9://broker/{NAME}", "protocolBinding": "urn:mq9:a2a:v1"}
            ]
        },
    )
    app, message, artifact = (
        device(scene, "app", REPLIES),
        new_message(),
        {"artifactId": "a", "parts": [{"text": "sunny"}]},
    )
    ask(app, "SendMessage", message=message)
    [job] = fetch(scene)
    assert json.loads(job["payload"]) == {"message": message | {"role": "ROLE_USER"}}
    result = {"task": {"artifacts": [artifact]}}
    command(
        scene,
        f"TASK.UPDATE.{NAME}.{job['task']}",
        fence=job["fence"],
        state="completed",
        result=result,
    )
    assert responses(app)[0]["result"]["artifactUpdate"]["artifact"] == artifact


@pytest.mark.slow
def test_wrong_and_canceled_requests_leave_no_work(scene: BrokersWithUsers) -> None:
    offer(scene)
    app, message = device(scene, "app", REPLIES), new_message()
    replies = (
        ask(app, "GetTask", id=message["taskId"])
        + ask(app, "message/send")
        + ask(app, "SendMessage", message=7)
    )
    replies += ask(app, "SendMessage", message=new_message(taskId="1"))
    assert [each["error"]["code"] for each in replies] == [-32001, -32601, -32602, -32005]
    ask(app, "SendMessage", message=message, configuration={"returnImmediately": True})
    assert (
        ask(app, "CancelTask", id=message["taskId"])[0]["result"]["status"]["state"]
        == "TASK_STATE_CANCELED"
    )
    assert not fetch(scene)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("grants", "kinds"),
    [
        (["send >"], []),
        (["receive $agents"], ["error"]),
        (["receive $agents.acme.>", "send acme.>"], ["result"]),
    ],
)
def test_requester_needs_its_grants(
    scene: BrokersWithUsers, grants: list[str], kinds: list[str]
) -> None:
    scene.grant(TOPICS, *(f"eve may {each}" for each in grants))
    command(scene, "AGENT.REGISTER", name=NAME)
    app = device(scene, "app", REPLIES, user="eve")
    assert not ask(app, "SendMessage", message=new_message())
    offer(scene)
    assert [list(each)[-1] for each in ask(app, "SendMessage", message=new_message())] == kinds
    assert len(fetch(scene)) == kinds.count("result")


def test_discovery_shows_only_what_a_user_may_find(scene: BrokersWithUsers) -> None:
    scene.grant(TOPICS, "eve may receive $agents.acme.>")
    offer(scene, agent_card=CARD, heartbeat=2)
    offer(scene, "hr.pay")
    command(scene, "AGENT.REGISTER", name="acme.plant.shy")
    app = device(scene, "app", "$a2a/#", user="eve")

    def news(seconds: int) -> list[tuple[str, bool, str]]:
        scene.host.advance(seconds)
        return [
            (each.topic, bool(each.payload), dict(each.properties.user)["a2a-status"])
            for each in take(app)
        ]

    assert [(each.topic, each.payload.decode(), each.retain) for each in take(app)] == [
        (CARDS, CARD, True)
    ]
    offer(scene, "hr.hire")
    offer(scene, "acme.news")
    assert news(2) == [("$a2a/v1/discovery/acme/default/news", True, "online")]
    assert news(8) == [(CARDS, True, "offline")]
    move_slots(scene)
    for name in (NAME, "hr.pay"):
        command(scene, "AGENT.UNREGISTER", name=name)
    assert news(5)[-1] == (CARDS, False, "offline")
