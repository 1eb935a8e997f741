"""The schedules of one user leave places and time for the others."""

import pytest

from broker_node.features.schedules.places import SchedulePlaces
from mq9.common.config.limits import SCHEDULE_RETRY_S_MAX
from tests.mailbox.later_situations import take
from tests.mailbox.mailbox_with_users import MailboxWithUsers, good, on_both


def fill(office: MailboxWithUsers, count: int, **times: object) -> None:
    eve = office.eve
    for number in range(count):
        eve.publish("SCHEDULE.SET.box", {"name": str(number), **times})
        if number % 100 == 99:
            office.host.loop.run()
    office.host.loop.run()


@on_both
def test_share_of_the_broker(is_cluster: bool) -> None:
    with MailboxWithUsers(is_cluster) as office:
        fill(office, 9, every=60)
        office.restart()
        places = [each.broker.parts[SchedulePlaces] for each in office.brokers]
        for each in places:
            each.schedules.limit = 10
        assert office.eve.command("SCHEDULE.SET.box", {"every": 60})["code"] == "LIMIT_EXCEEDED"
        good(office.eve.command("SCHEDULE.SET.box", {"name": "0", "every": 61}))
        good(office.boss.command("SCHEDULE.SET.box", {"name": "0", "every": 61}))
        good(office.boss.command("SCHEDULE.REMOVE.box", {"name": "1"}))
        assert [sum(each.schedules.of(user) for each in places) for user in ("eve", "boss")] == [
            7,
            1,
        ]
        good(office.boss.command("MAILBOX.REMOVE.box"))
        office.host.advance(2)
        assert not any(each.schedules.used or each.timers.used for each in places)


@pytest.mark.parametrize(
    "is_cluster",
    [pytest.param(False, marks=pytest.mark.long), pytest.param(True, marks=pytest.mark.slow)],
)
def test_share_of_a_mailbox(is_cluster: bool) -> None:
    with MailboxWithUsers(is_cluster) as office:
        fill(office, 9999, every=60)
        office.restart()
        assert [
            office.eve.command("SCHEDULE.SET.box", {"name": name, "every": 60}).get("code")
            for name in "aba"
        ] == [None, "LIMIT_EXCEEDED", None]
        good(office.boss.command("SCHEDULE.SET.box", {"every": 60}))


@pytest.mark.slow
@on_both
def test_run_overtakes_those_of_another_user(is_cluster: bool) -> None:
    with MailboxWithUsers(is_cluster) as office:
        fill(office, 500, every=10)
        good(
            office.boss.command(
                "SCHEDULE.SET.box", {"every": 11, "message": {"headers": {"mq9-tags": "boss"}}}
            )
        )
        office.host.clock.advance(12)
        with office.short_iterations():
            office.host.advance(1)
        [run] = office.boss.command("MSG.QUERY.box", {"tags": ["boss"]})["messages"]
        assert run["msg_id"] < 400
        assert office.info()["messages"] == 501


@pytest.mark.parametrize(
    "body",
    [
        {"cron": "0 0 */31 * mon#5"},
        {"cron": "59 59 23 */31 * mon#2 1970-2199"},
        {"cron": "0 0 0 " + "31W," * 55 + "L-30 2,4,6,9,11 ? 1970-2199"},
        {"cron": "* * * * *", "timezone": "Europe/anarionelsa"},
    ],
)
def test_expression_without_a_time_is_cheap(body: dict[str, str]) -> None:
    with MailboxWithUsers() as office, office.short_iterations():
        assert office.eve.command("SCHEDULE.SET.box", body)["code"] == "INVALID_REQUEST"


def test_search_for_the_latest_missed_time_is_cheap() -> None:
    with MailboxWithUsers() as office:
        fill(office, 1, cron="58,59 58,59 * " + "1-31/1," * 32 + "1W * *")
        office.host.clock.advance(30 * 86_400)
        with office.short_iterations():
            office.host.advance(1)
        assert office.info()["messages"] == 1


def test_pauses_stay_long_and_end_with_the_grant() -> None:
    with MailboxWithUsers() as office:
        fill(office, 1, every=1)
        office.grant()
        office.host.advance(3 * SCHEDULE_RETRY_S_MAX)
        # after 1, 2, 3, 5, 9, 17, 33, 65 and 125 s
        assert office.host.broker.counters.of_extensions["schedule_failures"] == 9
        office.grant("eve may send, manage box")
        office.host.advance(0.1)
        assert office.info()["messages"]


@on_both
@pytest.mark.parametrize(("payload", "name"), [("tick", "0"), ("changed", None)])
def test_dead_letter_returns_as_the_same_run(
    is_cluster: bool, payload: str, name: str | None
) -> None:
    with MailboxWithUsers(is_cluster) as office:
        good(office.boss.command("MAILBOX.UPDATE.box", {"dead_letter": "dead"}))
        fill(office, 1, every=1, message={"payload": "tick"})
        office.host.advance(1.1)
        [run], ack = take(office), {"group_name": "g", "msg_id": 1}
        good(office.boss.command("MSG.ACK.box", {**ack, "fence": run["fence"], "outcome": "dead"}))
        sends = [
            {
                "to": "box",
                "payload": payload,
                "headers": {
                    "mq9-schedule": "forged",
                    "mq9-due": "1",
                    "mq9-scheduled": "true",
                    "a": "b",
                },
            }
        ]
        good(
            office.boss.command(
                "MSG.ACK.dead", {**ack, "fence": take(office, "dead")[0]["fence"], "sends": sends}
            )
        )
        headers = take(office)[0]["headers"]
        expected = (name, run["headers"]["mq9-due"], "true") if name else ("forged", "1", None)
        assert (
            headers["mq9-schedule"],
            headers["mq9-due"],
            headers.get("mq9-scheduled"),
        ) == expected
