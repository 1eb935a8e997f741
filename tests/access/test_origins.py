"""Each origin of a message, and each thing that acts later, has a decision about rights. A new one without a decision fails."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

import pytest

from broker_node.access.stops import Activity
from broker_node.mailbox.writing import admission
from broker_node.mailbox.writing.admission import Origin
from tests.access.situations import SITUATIONS, lines_of
from tests.access.ways import WAYS, TargetMailbox, settings_for
from tests.support.later import open_scene

# Which way of ways.py, or which activity of test_later.py, shows that the origin needs its grants.
BY_WAY = {
    "admission.CLIENT": "SEND",
    "admission.TO_AGENT": "AGENT.SEND",
    "admission.V1": "v1",
    "admission.SENDS": "sends of ACK",
    "admission.DEAD_LETTER": "dead letter",
    "admission.NEXT_AGENT": "alternative",
    "admission.SESSION_COPY": "session",
    "admission.RELAYED": "task of a peer",
    "schedule_set.SCHEDULE": "schedule",
    "schedules.RUN": "schedule",
    "origins.BATCH": "peer",
    "publish.PUBLICATION": "JetStream",
    "scheduler.RUN": "schedule of a stream",
    "exchanges.COPY": "AMQP exchange",
}
BY_ACTIVITY = {
    "admission.TASK_SESSION": "session of a task",
    "origins.SEND_TO_PEER": "messages for a peer",
    "session_queue.QUEUE": "MQTT session",
    "copy_writer.COPY": "source",
}
WITHOUT_OWN_GRANT = {
    "admission.BROKER": "has no content of a client, or the input of a task for its own mailbox: see test_step_rights.py",
    "admission.OWN_LETTER": "stays with its mailbox and its readers: see test_own_letters.py",
    "sends._PASSED_ON": "is SENDS without the check for mistyped headers",
    "task_submit._ORIGIN": "the gate checks its item of `sends`: see test_subtasks.py",
    "task_retry._ORIGIN": "the gate checks `send`; test_reruns.py shows that its conditions apply to the input",
    "task_correct._ORIGIN": "the same; test_corrections.py shows it for the new input",
    "task_answer._ORIGIN": "the gate checks `send` for the task in the subject",
    "task_signal._ORIGIN": "the same",
    "signal_with_start._ORIGIN": "is a SEND; test_identity.py shows that it needs `send`",
    "entries._ORIGIN": "test_conversations.py shows that it needs the caller's grant for the session",
    "answers._CHECKED": "test_questions.py shows that it needs the grant of the worker that has submitted the task",
    "origins.REFUSED": "becomes a dead letter in a mailbox that no sender chooses",
    "origins.SENDS_TO_PEER": "the gate checks each item of `sends`, and the outbox checks it again",
    "origins.TO_PEER": "admits nothing: it checks the options for a session in another cluster",
    "origins.SUBTASK_TO_PEER": "admits nothing: it checks options ahead of `task_submit._ORIGIN`",
    "origins.CONTENT_TO_PEER": "the gate checks the same grant as for the command's local form",
    "origins.GUEST": "the gate checks the peer's `send`: see federation/test_subtasks.py",
    "origins.ENTRY_OF_PEER": "only asks the guard; `entries._ORIGIN` then admits the entry",
    "origins.COPY_IN_BATCH": "is a BATCH with fewer options",
    "prechecks._TO_MAILBOX": "admits nothing: each Kafka record then is a SEND",
    "prechecks._TO_STREAM": "admits nothing: each Kafka record then is a publication",
    "publish._REPUBLISHED": "the activity `republish` has checked the same subject",
    "restore.OF_USER": "is a part of a request with `manage`; test_snapshots.py shows that it also needs `publish`",
    "restore.OF_OPERATOR": "only for the operator, and without access control",
    "retained._RETAINED": "the publication has passed `Port.publish`",
}


def _constants(kind: type) -> list[tuple[str, object]]:
    """Under each name, also in the modules that import them."""
    modules = [
        module for name, module in list(sys.modules.items()) if name.startswith("broker_node.")
    ]
    found = (
        (module.__name__, name, value) for module in modules for name, value in vars(module).items()
    )
    return [
        (f"{module.rpartition('.')[2]}.{name}", value)
        for module, name, value in found
        if type(value) is kind
    ]


ORIGINS = dict(_constants(Origin))


def test_each_origin_and_activity_has_a_decision() -> None:
    decided = {id(ORIGINS.get(name)) for name in (*BY_WAY, *BY_ACTIVITY, *WITHOUT_OWN_GRANT)}
    assert [name for name, origin in ORIGINS.items() if id(origin) not in decided] == []
    assert {activity for _, activity in _constants(Activity)} == {
        each.activity for each in SITUATIONS
    }


@contextmanager
def _expect(origin: object) -> Iterator[None]:
    """Fails unless `admit` gets an offer of this origin."""
    seen = set()

    def on_call(frame: FrameType, *_: object) -> None:
        if frame.f_globals is vars(admission):
            seen.update(
                (
                    id(getattr(frame.f_locals.get("offer"), "origin", None)),
                    id(frame.f_locals.get("self")),
                )
            )

    sys.setprofile(on_call)
    try:
        yield
    finally:
        sys.setprofile(None)
    assert id(origin) in seen


@pytest.mark.parametrize("name", [name for name in BY_WAY if name in ORIGINS])
def test_way_has_its_origin(name: str) -> None:
    way = WAYS[BY_WAY[name]]
    with open_scene("server", **settings_for(way)) as scene:
        site = TargetMailbox(scene.host)
        site.prepare(way)
        site.grant("eve may send target")
        with _expect(ORIGINS[name]):
            way(site, b"x", "low")
            assert site.arrived()


@pytest.mark.parametrize("name", [name for name in BY_ACTIVITY if name in ORIGINS])
def test_activity_has_its_origin(name: str) -> None:
    situation = next(each for each in SITUATIONS if each.activity.name == BY_ACTIVITY[name])
    with open_scene("server", **situation.settings) as scene, _expect(ORIGINS[name]):
        scene.grant(*lines_of(situation))
        assert situation.set_up(scene).acts()
