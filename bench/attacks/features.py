"""Attacks with schedules, webhooks, dead letters, uploads and task groups."""

import os
from collections.abc import Iterator
from typing import Final

from bench.attacks.target import Attack, Target, repeat, request

MANY: Final = 10_000


def schedules(target: Target) -> Iterator[None]:
    """Take the whole share of a mailbox with schedules that are due each second, and list them."""
    client = target.login(timeout_s=60)
    client.send(
        b"".join(
            request("SCHEDULE.SET.small", {"name": str(number), "cron": "* * * * * *"})
            for number in range(MANY)
        )
    )
    client.flush()
    return repeat(request("SCHEDULE.LIST.small", {"limit": 250}) * 10)(target)


def webhooks(target: Target) -> Iterator[None]:
    """Give work to many mailboxes with webhooks. These call the monitoring port of the broker."""
    hooks = b"".join(
        request(f"WEBHOOK.SET.box{number}", {"url": f"{target.monitor_url}/none"})
        for number in range(1000)
    )
    if failure := target.login().call(b"$mq9.AI.WEBHOOK.SET.box0", {"url": target.monitor_url})[
        "error"
    ]:
        raise SystemExit(failure)
    return repeat(
        hooks, b"".join(request(f"MSG.SEND.box{number}", b"x") for number in range(1000))
    )(target)


def dead_letters(target: Target) -> Iterator[None]:
    """Reject 1,000 messages with one request."""
    client = target.login()
    client.call(b"$mq9.AI.MAILBOX.UPDATE.many", {"dead_letter": "many.dead"})
    while True:
        client.send(request("MSG.SEND.many", b"x") * 1000)
        found = client.call(
            b"$mq9.AI.MSG.FETCH.many",
            {"group_name": "g", "deliver": "earliest", "config": {"num_msgs": 1000}},
        )
        ids = [each["msg_id"] for each in found["messages"]]
        client.call(
            b"$mq9.AI.MSG.ACK.many",
            {"group_name": "g", "msg_ids": ids, "mode": "single", "outcome": "dead"},
        )
        yield


def unused(target: Target) -> Iterator[None]:
    """Begin uploads and task groups in a mailbox of the other user, and remove some of them."""
    client = target.login()
    while True:
        for _ in range(1500):
            header = (
                b"NATS/1.0\r\nmq9-object: %b\r\nmq9-part: 0\r\n\r\n" % os.urandom(16).hex().encode()
            )
            client.pub(b"$mq9.AI.OBJECT.PUT.own", bytes(2000), header=header)
        client.send(request("TASKGROUP.CREATE.own", {"count": 10}) * 1500)
        for what in ("uploads", "empty_task_groups"):
            client.call(b"$mq9.AI.MAILBOX.PURGE.own", {"what": what})
        yield


_NEVER: Final = [
    request("SCHEDULE.SET.small", {"cron": f"{each % 60} {each // 60} */31 * mon#5"})
    for each in range(300)
]

ATTACKS: Final[dict[str, Attack]] = {
    "10,000 schedules, due each second": schedules,
    "cron expressions that never run": repeat(b"".join(_NEVER)),
    "1,000 webhooks with work": webhooks,
    "1,000 dead letters in one ACK": dead_letters,
    "unused uploads and task groups": unused,
}
