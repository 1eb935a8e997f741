"""Many webhooks of one user delay nobody."""

from itertools import count, islice

import pytest

from broker_node.features.webhooks.calls import WebhookCalls
from tests.features.webhooks.recorded_calls import FAILED, NETWORKS, RecordingSender
from tests.mailbox.mailbox_with_users import MailboxWithUsers, good

MANY = 3000


@pytest.mark.slow
def test_many_are_loaded_called_and_stopped_in_slices() -> None:
    with MailboxWithUsers(is_cluster=True, webhook_networks=NETWORKS) as office:
        eve, sender, cluster = office.eve, RecordingSender(office.brokers), office.system
        sender.outcome = None
        names = list(
            islice((name for number in count() if cluster.slot(name := f"b{number}") == 0), MANY)
        )
        for name in names:
            eve.publish("MAILBOX.CREATE", {"name": name})
        cluster.run()
        for name in names:
            eve.publish(f"WEBHOOK.SET.{name}", {"url": "http://127.0.0.1/wake"})
            eve.publish(f"MSG.SEND.{name}", b"work")
        cluster.run()
        cluster.remove_leader(0)
        boss = office.boss
        # it runs before this webhook is loaded
        removal = boss.publish(f"WEBHOOK.REMOVE.{names[-1]}")
        with office.short_iterations():
            cluster.elect(0, office.host.node)
            cluster.advance(1)
            office.grant()
            for seen in sender.take():
                seen.call.done(FAILED)
            cluster.advance(2)
        good(boss.decode(removal))
        assert not sender.take()
        assert len(office.host.partition(0).mailboxes.stops) == MANY - 1
        assert (
            sum(each.broker.parts[WebhookCalls].webhooks.of("eve") for each in office.brokers)
            == MANY - 1
        )
