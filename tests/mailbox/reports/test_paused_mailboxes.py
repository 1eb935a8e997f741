"""The brokers count the paused mailboxes, although nothing waits in them."""

from tests.mailbox.mailbox_with_users import MailboxWithUsers, good, on_both


def count_paused(office: MailboxWithUsers) -> int:
    office.system.advance(4)
    for broker in (each.broker for each in office.brokers):  # A cluster in process has no ticks.
        if broker.cluster.only_partition is None:
            # Its partitions also have commits of their own, which the reporter does not see.
            broker.lag_reporter.changed.has_commit = True
            broker.lag_reporter.changed.is_complete = False
            shards = [each.shard or () for each in broker.cluster.partitions()]
            broker.lag_reporter.step([slot for shard in shards for slot in shard])
    return sum(each.broker.lag_reporter.backlog.paused_mailboxes for each in office.brokers)


@on_both
def test_count_follows_each_beginning_and_end_of_a_pause(is_cluster: bool) -> None:
    with MailboxWithUsers(is_cluster) as office:
        assert count_paused(office) == 0
        for name, duration in (("resumed", 0), ("removed", 0), ("timed", 18)):
            good(office.boss.command("MAILBOX.CREATE", {"name": name}))
            good(office.boss.command(f"MAILBOX.PAUSE.{name}", {"duration": duration}))
        assert count_paused(office) == 3
        office.restart()
        assert count_paused(office) == 3
        good(office.boss.command("MAILBOX.RESUME.resumed"))
        assert count_paused(office) == 2
        good(office.boss.command("MAILBOX.REMOVE.removed"))
        assert count_paused(office) == 1
        office.system.advance(2)
        assert count_paused(office) == 0
