"""The webhooks of all mailboxes."""

from tests.mailbox.mailbox_with_users import MailboxWithUsers, good, on_both


@on_both
def test_list_has_no_secret(is_cluster: bool) -> None:
    with MailboxWithUsers(is_cluster, webhook_networks="localhost") as office:
        assert not office.having("webhook")
        webhook = good(
            office.boss.command("WEBHOOK.SET.box", {"url": "http://127.0.0.1/never-called"})
        )["webhook"]
        office.restart()
        del webhook["secret"]
        assert office.having("webhook") == {"box": webhook}
