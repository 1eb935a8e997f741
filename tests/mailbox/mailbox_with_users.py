"""Users on one server, or on the broker of a cluster that does not lead their mailboxes."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Self

import pytest

from mq9.testing.broker import InProcessClient
from mq9.testing.work import ITERATION_CALLS_MAX, WorkCounter
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster
from tests.mailbox.unreliable import OneBroker
from tests.support.later import BrokersWithUsers

on_both = pytest.mark.parametrize("is_cluster", [False, True], ids=["server", "cluster"])


def good(reply: dict[str, Any]) -> dict[str, Any]:
    assert reply["error"] == "", reply
    return reply


class MailboxWithUsers(BrokersWithUsers):
    """One broker or a cluster with the mailbox `box`. At first, eve may use all mailboxes."""

    def __init__(self, is_cluster: bool = False, **settings: Any) -> None:
        self.system = InProcessCluster(**settings) if is_cluster else OneBroker(**settings)
        super().__init__(*(self.system.brokers.values() if is_cluster else [self.system]))
        self.restart()
        self.grant("eve may send, receive, manage >", "eve may manage $mailboxes")
        good(self.boss.command("MAILBOX.CREATE", {"name": "box"}))

    @property
    def eve(self) -> InProcessClient:
        return self.client()

    @property
    def boss(self) -> InProcessClient:
        return self.client("boss")

    def restart(self) -> None:
        """In a cluster, all slots move to the broker of the clients, and new clients use the other one."""
        if isinstance(self.system, InProcessCluster):
            for slot in range(SLOTS):
                self.system.move(slot, self.host.node)
            self.host = next(each for each in self.brokers if each is not self.host)
        else:
            policy = self.host.broker.access.policy
            self.host.restart()
            self.host.broker.access.load(policy and policy.text)

    def info(self, address: str = "box") -> dict[str, Any]:
        return self.boss.command(f"MAILBOX.INFO.{address}")

    def having(self, what: str, *grants: str) -> dict[str, Any]:
        """This field of the mailboxes in all pages of MAILBOX.LS, for eve as an operator with these further grants."""
        self.grant(
            "eve may receive $mailboxes", "eve may manage $mailboxes.>", "eve may manage >", *grants
        )
        found: dict[str, Any] = {}
        pages = [None]
        for after in pages:
            page = good(
                self.eve.command(
                    "MAILBOX.LS", {"all": True, "having": what, "limit": 2, "after": after}
                )
            )
            found |= {each["mail_address"]: each[what] for each in page["mailboxes"]}
            pages += [page["next"]] if "next" in page else []
        return found

    @contextmanager
    def short_iterations(self, calls_max: int = ITERATION_CALLS_MAX) -> Iterator[None]:
        with WorkCounter(self.host.loop) as work:
            yield
        assert work.most <= calls_max, work.most

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.system.close()


def purge(office: MailboxWithUsers, what: str, **fields: str) -> int:
    """Purge `box` page by page, and return the number of removed items."""
    reply = good(office.boss.command("MAILBOX.PURGE.box", {"what": what, **fields}))
    return reply["removed"] + (purge(office, what, after=reply["next"]) if reply["next"] else 0)
