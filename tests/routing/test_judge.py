"""The judge of routing, with the test clock. The test plays the judge, and keywords give scores."""

import json
from collections.abc import Iterator
from contextlib import closing

import pytest

from mq9.common.config.limits import (
    INJECTION_CHARS_MAX,
    JUDGE_MISSES_MAX,
    JUDGE_QUESTIONS_MAX,
    JUDGE_TASK_TTL_S,
    JUDGE_VERDICT_KEEP_S,
)
from mq9.testing.broker import InProcessBroker
from tests.policy.guards import ScriptedGuard
from tests.policy.samples import ATTACK
from tests.routing.fleet import Reply, header_of, verdicts
from tests.support.later import BrokersWithUsers

CARDS = {"refunds": "Refunds orders", "shipping": "Ships orders abroad"}
CLEAR = "refunds orders"
CLOSE = "orders"  # both agents have this word; the score prefers refunds by its name
UNCLEAR = "money back"  # no agent has these words
TIMEOUT_S = 3


class Court:
    """A broker with two agents and a judge."""

    def __init__(self, judge: str = "judge", **settings: object) -> None:
        self.host = InProcessBroker(embedding="none", routing_judge=judge, **settings)
        self.scene, self.judge = BrokersWithUsers(self.host), judge
        self.client, self.worker = self.host.client(), self.host.client()
        for name, description in {**CARDS, judge: "Decides about orders and money"}.items():
            self.add(name, description=description)

    def close(self) -> None:
        self.scene.exits.close()
        self.host.close()

    def add(self, name: str, **card: object) -> None:
        self.worker.command("MAILBOX.CREATE", {"name": name})
        self.call("AGENT.REGISTER", {"name": name, "mailbox": name, **card})

    def call(self, command: str, body: Reply) -> None:
        subject = self.worker.publish(command, body)
        self.host.loop.run_until(lambda: any(each[0] == subject for each in self.worker.received))
        assert not self.worker.decode(subject)["error"]

    def begin(self, text: str, command: str = "AGENT.ROUTE", **headers: object) -> bytes:
        return self.client.publish(command, b"", header_of(text, **headers))

    def reply(self, subject: bytes) -> Reply:
        """The clock stands still, so this fails if the request waits for the judge."""
        self.host.loop.run_until(lambda: any(each[0] == subject for each in self.client.received))
        return self.client.decode(subject)

    def route(self, text: str, **headers: object) -> Reply:
        return self.reply(self.begin(text, **headers))

    def asked(self) -> int:
        return self.worker.command(f"MAILBOX.INFO.{self.judge}")["messages"]

    def question(self) -> Reply:
        """Wait for the next task of the judge."""
        config = {"num_msgs": 1, "fence": True, "hold": True, "max_wait_ms": 60_000}
        body = {"group_name": "g", "deliver": "earliest", "config": config}
        subject = self.worker.publish(f"MSG.FETCH.{self.judge}", body)
        self.host.loop.run_until(lambda: any(each[0] == subject for each in self.worker.received))
        message = self.worker.decode(subject)["messages"][0]
        return message | json.loads(message["payload"])

    def answer(self, question: Reply, result: object, state: str = "completed") -> None:
        body = {"fence": question["fence"], "state": state, "result": result}
        self.call(f"TASK.UPDATE.{self.judge}.{question['task']}", body)

    def judged(self, text: str, result: object, **headers: object) -> Reply:
        subject = self.begin(text, **headers)
        self.answer(self.question(), result)
        return self.reply(subject)

    def miss(self, text: str) -> tuple[Reply, Reply]:
        """Let the deadline pass. Returns the reply and the open question."""
        subject, question = self.begin(text), self.question()
        self.host.advance(TIMEOUT_S)
        return self.reply(subject), question


@pytest.fixture
def court() -> Iterator[Court]:
    with closing(Court()) as opened:
        yield opened


def names_in(question: Reply) -> list[str]:
    return [each["name"] for each in question["agents"]]


def outcome(reply: Reply) -> tuple[str, str]:
    return reply["agent"], reply["judge"]["outcome"]


def test_clear_call_does_not_reach_the_judge(court: Court) -> None:
    reply = court.route(CLEAR)
    assert (reply["agent"], reply["reason"], "judge" in reply) == ("refunds", "best_fit", False)
    assert court.asked() == 0


def test_verdict_decides_and_is_recorded_with_the_task(court: Court) -> None:
    court.add("shipping", description="Ships orders", skills=[{"name": "rush", "examples": ["Go"]}])
    subject = court.begin(UNCLEAR, "AGENT.SEND", task="new")
    question = court.question()
    assert json.loads(question["payload"]) == {
        "request": UNCLEAR,
        "agents": [
            {"name": "refunds", "description": "Refunds orders"},
            {"name": "shipping", "description": "Ships orders", "skills": ["rush\nGo"]},
        ],
    }
    court.answer(question, "shipping\n")
    task = court.reply(subject)["task"]
    routing = court.client.command(f"TASK.GET.shipping.{task}", {"why": True})["routing"]
    assert (routing["reason"], routing["judge"]) == (
        "judge",
        {"name": "judge", "outcome": "chosen", "cached": False},
    )
    assert verdicts(routing) == {"shipping": "chosen", "refunds": "below_threshold"}


def test_none_refuses_what_the_score_would_deliver(court: Court) -> None:
    reply = court.judged(CLOSE, "None")
    assert (reply["code"], set(verdicts(reply).values())) == ("NO_AGENT", {"ruled_out"})
    assert "the judge 'judge' found that none of the agents fits" in reply["error"]


def test_an_agent_named_none_gets_no_refused_request(court: Court) -> None:
    court.add("none", description="Counts orders")
    assert court.judged(CLOSE, "none")["code"] == "NO_AGENT"


@pytest.mark.parametrize("result", ["judge", "ghost", "", None, 1, {"agent": "shipping"}])
def test_nonsense_leaves_the_decision_to_the_score(court: Court, result: object) -> None:
    assert outcome(court.judged(CLOSE, result)) == ("refunds", "invalid")
    assert outcome(court.judged(CLOSE, "shipping")) == ("shipping", "chosen")


def test_failed_task_leaves_the_decision_to_the_score(court: Court) -> None:
    subject = court.begin(CLOSE)
    court.answer(court.question(), "shipping", state="failed")
    assert outcome(court.reply(subject)) == ("refunds", "failed")


@pytest.mark.parametrize("command", ["AGENT.UNREGISTER", "AGENT.REPORT"])
def test_offline_judge_costs_no_time(court: Court, command: str) -> None:
    court.call(command, {"name": "judge", "status": "offline"})
    assert (outcome(court.route(CLOSE)), court.asked()) == (("refunds", "offline"), 0)


def test_verdict_lasts_until_a_card_changes_or_it_expires(court: Court) -> None:
    court.judged(CLOSE, "shipping")
    reply = court.route(CLOSE)
    assert (reply["agent"], reply["judge"]["cached"], court.asked()) == ("shipping", True, 1)
    court.add("shipping", description="Ships orders by sea")
    assert outcome(court.judged(CLOSE, "refunds")) == ("refunds", "chosen")
    court.host.advance(JUDGE_VERDICT_KEEP_S)
    assert outcome(court.judged(CLOSE, "shipping")) == ("shipping", "chosen")


def test_equal_requests_share_one_question(court: Court) -> None:
    subjects = [court.begin(CLOSE) for _ in range(3)]
    court.route(CLEAR)  # the registry has answered the earlier requests
    court.answer(court.question(), "shipping")
    assert [court.reply(each)["agent"] for each in subjects] == ["shipping"] * 3
    assert court.asked() == 1


def test_late_verdict_serves_the_next_request(court: Court) -> None:
    reply, question = court.miss(CLOSE)
    assert outcome(reply) == outcome(court.route(CLOSE)) == ("refunds", "slow")
    court.answer(question, "shipping")
    assert outcome(court.route(CLOSE)) == ("shipping", "chosen")


def test_hung_judge_delays_only_the_first_requests(court: Court) -> None:
    for number in range(JUDGE_MISSES_MAX):
        court.miss(f"{CLOSE} {number}")
    for text in (CLOSE, f"the {CLOSE}", f"my {CLOSE}"):
        assert outcome(court.route(text)) == ("refunds", "slow")
    assert court.asked() == JUDGE_MISSES_MAX + 1
    court.answer(court.question(), "none")  # the probe
    assert outcome(court.judged(f"all {CLOSE}", "shipping")) == ("shipping", "chosen")


@pytest.mark.slow
def test_burst_waits_for_the_judge(court: Court) -> None:
    subjects = []
    for number in range(JUDGE_QUESTIONS_MAX + 2):
        subjects.append(court.begin(f"{CLOSE} {number}"))
        court.route(CLEAR)
    assert court.asked() == JUDGE_QUESTIONS_MAX
    for _ in subjects:
        court.answer(court.question(), "shipping")
    assert {outcome(court.reply(each)) for each in subjects} == {("shipping", "chosen")}


def test_busy_judge_means_a_retry(court: Court) -> None:
    asked = [(court.begin(f"{CLOSE} {number}"), court.question()) for number in range(4)]
    court.host.advance(TIMEOUT_S - 1)
    court.answer(asked[0][1], "shipping")
    court.host.advance(1)
    assert [court.reply(each).get("code") for each, _ in asked] == [None, *["UNAVAILABLE"] * 3]
    retry = court.begin(f"{CLOSE} 1")
    court.route(CLEAR)
    court.answer(asked[1][1], "shipping")
    assert (outcome(court.reply(retry)), court.asked()) == (("shipping", "chosen"), 4)


def test_judge_that_works_for_another_broker_is_busy(court: Court) -> None:
    court.worker.send("judge", b"{}", task="new")
    foreign, subject, _ = court.question(), court.begin(CLOSE), court.question()
    court.host.advance(TIMEOUT_S - 1)
    court.answer(foreign, "none")
    court.host.advance(1)
    assert "'judge' is busy" in court.reply(subject)["error"]


def test_past_outage_does_not_bypass_the_judge(court: Court) -> None:
    for number in range(JUDGE_MISSES_MAX):
        court.miss(f"{CLOSE} {number}")
    court.host.advance(JUDGE_TASK_TTL_S)
    assert outcome(court.judged(CLOSE, "shipping")) == ("shipping", "chosen")


def test_verdicts_end_with_their_judge(court: Court) -> None:
    for instance, verdict in (("first", "shipping"), ("second", "refunds")):
        court.add("judge", instance=instance)
        assert outcome(court.judged(CLOSE, verdict)) == (verdict, "chosen")
        court.call("AGENT.UNREGISTER", {"name": "judge", "instance": instance})
    assert outcome(court.route(CLOSE)) == ("refunds", "offline")


def test_guard_is_never_a_candidate(court: Court) -> None:
    court.scene.grant("check other guard=refunds")
    assert court.route("refunds", min_confidence=0)["code"] == "NO_AGENT"
    assert "refunds" not in verdicts(court.judged(CLEAR, "none"))


@pytest.mark.parametrize("verdict", ["reject", "quarantine"])
def test_guard_is_no_way_around_the_judge(court: Court, verdict: str) -> None:
    court.worker.command("MAILBOX.CREATE", {"name": "review"})
    with closing(ScriptedGuard(court.host)):
        court.scene.grant("check > guard=shield into=review")
        assert court.route(f"{CLOSE} please {verdict}")["code"] == "POLICY_VIOLATION"
        assert outcome(court.judged(CLOSE, "shipping")) == ("shipping", "chosen")


@pytest.mark.slow
def test_long_cards_are_no_unread_request(court: Court) -> None:
    court.worker.command("MAILBOX.CREATE", {"name": "review"})
    for number in range(5):
        description = f"Tracks parcels of depot {number}. " + "The vans leave at dawn. " * 24
        court.add(f"depot{number}", description=description)
    court.scene.grant("check > injection=quarantine into=review")
    subject, question = court.begin(UNCLEAR), court.question()
    assert len(question["payload"]) > INJECTION_CHARS_MAX
    court.answer(question, "refunds")
    assert outcome(court.reply(subject)) == ("refunds", "chosen")
    assert court.route(ATTACK)["code"] == "POLICY_VIOLATION"


def test_equal_agents_take_one_place_and_share_the_work(court: Court) -> None:
    court.add("shipping.2", description=CARDS["shipping"])
    subject, question = court.begin(UNCLEAR, "AGENT.SEND"), court.question()
    assert names_in(question) == ["refunds", "shipping"]
    court.answer(question, "shipping")
    replies = [court.reply(subject), court.reply(court.begin(UNCLEAR, "AGENT.SEND"))]
    assert {each["agent"] for each in replies} == {"shipping", "shipping.2"}


def test_judge_cannot_undercut_the_threshold_of_a_caller(court: Court) -> None:
    assert (court.route(UNCLEAR, min_confidence=0.5)["code"], court.asked()) == ("NO_AGENT", 0)


def test_judge_is_never_a_candidate(court: Court) -> None:
    assert court.route("decides", min_confidence=0)["code"] == "NO_AGENT"
    assert "judge" not in verdicts(court.judged("decides about money", "none"))


def test_grants_limit_the_short_list_and_the_verdict(court: Court) -> None:
    court.add("secret", description="Audits orders")
    assert court.judged(CLOSE, "secret")["agent"] == "secret"
    court.scene.grant(
        "eve may receive $agents.refunds",
        "eve may receive $agents.shipping",
        "eve may send refunds",
    )
    court.client = court.scene.client("eve")
    subject, question = court.begin(CLOSE), court.question()
    assert names_in(question) == ["refunds", "shipping"]
    court.answer(question, "secret")
    assert outcome(court.reply(subject)) == ("refunds", "invalid")
    refused = court.judged(CLOSE, "shipping")
    assert (refused["code"], verdicts(refused)["shipping"]) == ("NO_AGENT", "forbidden")


@pytest.mark.parametrize(
    ("verdict", "agent"), [("shipping", "shipping"), ("none", None), ("?", None)]
)
def test_only_a_verdict_makes_a_doubtful_successor(
    court: Court, verdict: str, agent: str | None
) -> None:
    court.call("AGENT.EXCLUDE", {"name": "refunds", "exclusion": "excluded"})
    assert court.judged(CLEAR, verdict).get("agent") == agent


@pytest.mark.parametrize(
    ("verdict", "moved_to"), [("newcomer", "newcomer"), ("none", None), ("shipping", None)]
)
def test_judge_decides_about_a_task_whose_agent_has_no_card(
    court: Court, verdict: str, moved_to: str | None
) -> None:
    task = court.reply(court.begin(CLEAR, "AGENT.SEND", task="new"))["task"]
    court.add("newcomer", description="Audits the refunds of orders")
    court.call("AGENT.EXCLUDE", {"name": "refunds", "exclusion": "revoked"})
    court.host.advance(0.1)
    court.answer(court.question(), verdict)
    court.host.advance(0.1)
    assert court.client.command(f"TASK.GET.refunds.{task}").get("moved_to") == moved_to


def test_operator_chooses_the_default_threshold() -> None:
    with closing(Court("nobody", routing_min_confidence=1.0)) as court:
        court.call("AGENT.UNREGISTER", {"name": "nobody"})
        refused = court.route(CLEAR)
        assert (refused["code"], refused["min_confidence"]) == ("NO_AGENT", 1)
        assert court.route(CLEAR, min_confidence=0.5)["agent"] == "refunds"
