"""The answer of a service cannot do what the client that has asked may not do."""

from tests.support.later import BOSS_KEY, EVE_KEY, BrokersWithUsers

GRANTS = (
    "publish svc",
    "send own",
    "send small max-bytes=1KiB",
    "manage own",
    "subscribe answers.>",
    "publish news",
    "receive $js.OWN",
    "receive read",
    "subscribe $KV.>",
    "publish $KV.own.>",
    "publish $JS.>",
    "publish $mq9.>",
)
PERMITTED = (
    "_INBOX.x",
    "answers.1",
    "news",
    "$KV.own.key",
    "$mq9.AI.MSG.SEND.own",
    "$mq9.AI.MAILBOX.MSG.own.urgent",
    "$JS.ACK.OWN.c.1.1.1.1.0",
    "$mq9.AI.MSG.SEND.read",
)
REFUSED = (
    "doors.open",
    "$KV.other.key",
    "$mq9.AI.MSG.SEND.hr",
    "$mq9.AI.MSG.SEND.small",
    "$mq9.AI.MAILBOX.MSG.hr.urgent",
    "$mq9.AI.MAILBOX.REMOVE.hr",
    "$mq9.AI.MAILBOX.UPDATE.own",
    "$mq9.AI.MSG.DONE.hr.1",
    "$mq9.AI.ACCESS.SET",
    "$JS.API.STREAM.DELETE.S",
    "$JS.ACK.S.c.1.1.1.1.0",
    "$JS.FC.S.c.1",
    "$JS.ACK.",
)


def test_reply_subject_needs_the_right_of_the_client(scene: BrokersWithUsers) -> None:
    """As a publication, as a SEND, and in a run of SENDs."""
    scene.grant(*(f"eve may {each}" for each in GRANTS))
    service, eve = scene.connect(BOSS_KEY, is_far=True), scene.connect(EVE_KEY)
    service.request("$mq9.AI.MAILBOX.CREATE", {"name": "own"})
    service.subscribe("svc")
    for reply in (*REFUSED, *PERMITTED):
        eve.publish("svc", b"?", reply)
        eve.publish("$mq9.AI.MSG.SEND.own", b"?", reply)
        eve.publish("$mq9.AI.MSG.SEND.own", b"?", reply, times=2)
    assert [each.reply.decode() for each in service.take()] == list(PERMITTED)
    stored = service.request("$mq9.AI.MSG.QUERY.own", {})["messages"]
    assert sorted(each["reply"] for each in stored) == sorted(PERMITTED * 3)
    eve.take()
    assert eve.errors == [
        f'Permissions Violation for Publish with Reply of "{each}"'
        for each in REFUSED
        for _ in range(4)
    ]


def test_answer_needs_the_right_owner_token(scene: BrokersWithUsers) -> None:
    scene.grant("eve may publish svc", "eve may manage $mailboxes")
    service, eve = scene.connect(BOSS_KEY, is_far=True), scene.connect(EVE_KEY)
    service.request("$mq9.AI.MAILBOX.CREATE", {"name": "hr"})
    own = eve.request("$mq9.AI.MAILBOX.CREATE")["mail_address"]
    service.subscribe("svc")
    for command in ("MSG.SEND", "MAILBOX.MSG"):
        for address in (own, "hr~" + own.partition("~")[2]):
            eve.publish("svc", b"?", f"$mq9.AI.{command}.{address}")
    for each in service.take():
        service.publish(each.reply.decode(), b"answer")
    assert [
        service.request(f"$mq9.AI.MAILBOX.INFO.{address}")["messages"] for address in (own, "hr")
    ] == [2, 0]
