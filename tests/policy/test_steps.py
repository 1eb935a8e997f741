"""The content policy reads steps like snapshots, and signals like answers."""

from mq9.testing.broker import header_block
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.conftest import desk  # noqa: F401  # a fixture
from tests.mailbox.tasks.journals import signals, submit
from tests.mailbox.tasks.task_mailboxes import TaskMailboxes
from tests.mailbox.writing.large_files import File
from tests.policy.samples import AWS_KEY, CARD, IBAN

# ruff: noqa: F811  # the tests use the fixture

SEND = "eve may send box"
LINE = "check box card=reject secret=quarantine iban=tag into=review"


def test_step_with_a_finding_is_refused_or_loses_its_error(desk: TaskMailboxes) -> None:
    desk.grant(SEND, LINE)
    run = desk.start()
    file = File(parts=(f'"{CARD}"'.encode(),)).put(desk.boss)
    large = {"kind": "step", "name": "large", "value": file.reference()}
    for reply in (
        desk.store(run, "fine", {"kind": "step", "name": "a", "value": [CARD]}),
        desk.store(run, {"kind": "step", "name": "a", "value": AWS_KEY}),
        desk.store(run, large, header=header_block(object=file.header)),
    ):
        assert (reply["code"], reply["error"].endswith("in the step")) == ("POLICY_VIOLATION", True)
    good(
        desk.store(
            run, {"kind": "failure", "name": "pay", "value": IBAN, "error": f"declined: {CARD}"}
        )
    )
    (stored,) = desk.steps(run)["steps"]
    assert (stored["value"], stored["error"]) == (IBAN, "content policy: card (1) in the reason")


def test_signal_with_a_finding_is_refused(desk: TaskMailboxes) -> None:
    desk.grant(SEND, LINE)
    task = submit(desk)
    for name, value in (("paid", CARD), ("paid", AWS_KEY), (CARD, 1), ("paid", {"$sealed": CARD})):
        assert desk.signal(task, name, value=value)["code"] == "POLICY_VIOLATION"
    good(desk.signal(task, "paid", "once", value=IBAN))
    desk.grant(SEND, "check box iban=reject")
    assert desk.signal(task, "paid", "once", value=IBAN)["duplicate"]
    assert signals(desk, task) == [(1, "paid", IBAN)]


def test_demand_for_seals_accepts_sealed_steps_and_signals(desk: TaskMailboxes) -> None:
    run, sealed = desk.start(sealed="v1"), {"$sealed": "1 AAAA"}
    desk.grant(SEND, "check box unsealed=reject")
    assert desk.store(run, "plain")["code"] == "POLICY_VIOLATION"
    good(desk.store(run, {"kind": "step", "name": "a", "value": sealed}))
    good(desk.signal(run, "paid", value=sealed))


def test_task_skips_an_agent_whose_line_rejects_its_signal(desk: TaskMailboxes) -> None:
    desk.grant("eve may send >", "check talk card=reject")
    good(desk.signal(submit(desk, alternatives="talk,other", start_within=5), "paid", value=CARD))
    desk.wait(5)
    assert desk.ready("talk") == []
    assert signals(desk, desk.take("other")) == [(1, "paid", CARD)]
