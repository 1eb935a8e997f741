"""Workloads for mailboxes, their messages, and what else belongs to a mailbox."""

from base64 import b64decode
from typing import Final

from tests.cluster.consistency.history import ALWAYS, Claim, was, was_not
from tests.cluster.consistency.recorder import Call, Recorder, Reply, Script, UnpreparedError

DAY_S: Final = 86_400
_READ_ALL: Final = {"deliver": "earliest", "config": {"max_wait_ms": 0, "num_msgs": 100}}
# No fault ends this lease, once it is stored.
_LASTING: Final = {"fence": True, "lasting": True, "hold": True, "ack_wait_ms": 3_600_000}
_LEASE: Final = {"group_name": "g", "config": _LASTING | {"max_wait_ms": 0, "journal": 2}}


def joined(items: list[Reply], name: str) -> str:
    """Return a field of the only item. Two items give a value that nobody has written."""
    return "+".join(str(each.get(name) or "") for each in items)


def sometimes_id(number: int) -> dict[str, str]:
    """The mq9 clients send an idempotency key, and stock clients do not."""
    return {"mq9-msg-id": f"id{number}"} if number % 2 else {}


async def create(recorder: Recorder, box: str) -> None:
    await recorder.prepare("MAILBOX.CREATE", {"name": box})


async def lease(recorder: Recorder, box: str, **options: object) -> Reply:
    """Create a mailbox with one message, and return its delivery."""
    await create(recorder, box)
    await recorder.prepare(f"MSG.SEND.{box}", b"job", **options)
    messages = (await recorder.prepare(f"MSG.FETCH.{box}", _LEASE))["messages"]
    if not messages:  # The reply with the lease was lost, and the broker has fetched again.
        raise UnpreparedError
    return messages[0]


async def mailbox(_: Recorder, box: str) -> Script:
    exists, missing = was_not(desc=""), {"MAILBOX_NOT_FOUND": was(desc="")}

    def shown(found: list[Reply]) -> Claim:
        return was(desc=joined(found, "desc"), limit=joined(found, "max_deliver"))

    return lambda n: [
        Call(
            "MAILBOX.CREATE",
            {"name": box, "desc": str(n)},
            was(desc="").sets(desc=n),
            # On a connection that has begun with a v1 command, a second CREATE is no error.
            lambda reply: was(desc="").sets(desc=n) if reply["is_new"] else exists,
            refusals={"MAILBOX_EXISTS": exists},
        ),
        Call(
            f"MAILBOX.UPDATE.{box}",
            {"max_deliver": n % 999},
            exists.sets(limit=n % 999),
            refusals=missing,
        ),
        Call(f"MAILBOX.REMOVE.{box}", {}, exists.sets(desc="", limit=""), refusals=missing),
        Call(f"MAILBOX.INFO.{box}", shows=lambda reply: shown([reply]), refusals=missing),
        Call(
            "MAILBOX.LS",
            {"all": True, "prefix": box},
            shows=lambda reply: shown(reply["mailboxes"]),
        ),
        Call(
            "MAILBOX.MATCH",
            {"pattern": box},
            shows=lambda reply: exists if reply["addresses"] else was(desc=""),
        ),
    ]


async def pause(recorder: Recorder, box: str) -> Script:
    await create(recorder, box)

    def resumed(reply: Reply) -> Claim:
        before = was_not(reason="") if reply["was_paused"] else was(reason="")
        return before.sets(reason="")

    def shown(reply: Reply) -> Claim:
        return was(reason=reply.get("delivery_pause", {}).get("reason"))

    return lambda n: [
        Call(f"MAILBOX.PAUSE.{box}", {"reason": str(n)}, ALWAYS.sets(reason=n)),
        Call(f"MAILBOX.RESUME.{box}", {}, ALWAYS.sets(reason=""), resumed),
        Call(f"MAILBOX.INFO.{box}", shows=shown),
    ]


async def log(recorder: Recorder, box: str) -> Script:
    await create(recorder, box)
    append = ALWAYS.increments("messages")

    def appended(reply: Reply) -> Claim:
        return was(messages=reply["msg_id"] - 1).increments("messages")

    def listed(reply: Reply) -> Claim:
        return was(messages=len(reply["messages"]))

    return lambda n: [
        Call(f"MSG.SEND.{box}", b"x", append, appended, headers=sometimes_id(n)),
        Call(f"MAILBOX.MSG.{box}.normal", b"x", append, appended, headers=sometimes_id(n)),
        Call(f"MSG.QUERY.{box}", {"limit": 100}, shows=listed),
        Call(f"MSG.FETCH.{box}", _READ_ALL, shows=listed),
        Call(f"MAILBOX.LIST.{box}", shows=listed),
        Call(f"MAILBOX.INFO.{box}", shows=lambda reply: was(messages=reply["messages"])),
    ]


async def key(recorder: Recorder, box: str) -> Script:
    await create(recorder, box)

    def shown(reply: Reply) -> Claim:
        return was(value=joined(reply["messages"], "payload"))

    return lambda n: [
        Call(
            f"MSG.SEND.{box}",
            b"%d" % n,
            ALWAYS.sets(value=n),
            headers={"mq9-key": "k"} | sometimes_id(n),
        ),
        Call(f"MSG.QUERY.{box}", {"key": "k", "encoding": "text"}, shows=shown),
        Call(f"MSG.QUERY.{box}", {"encoding": "text"}, shows=shown),
        Call(f"MSG.FETCH.{box}", _READ_ALL, shows=shown),
    ]


async def duplicate(recorder: Recorder, box: str) -> Script:
    await create(recorder, box)

    def stored(reply: Reply) -> Claim:
        # If a broker repeats the request, it is the duplicate of itself.
        before = ("", reply["msg_id"]) if reply.get("duplicate") else ""
        return was(id=before).sets(id=reply["msg_id"])

    return lambda _: [
        Call(f"MSG.SEND.{box}", b"x", ALWAYS.sets(id=1), stored, headers={"mq9-msg-id": "same"}),
        Call(f"MSG.QUERY.{box}", shows=lambda reply: was(id=joined(reply["messages"], "msg_id"))),
    ]


async def deletion(recorder: Recorder, box: str) -> Script:
    await create(recorder, box)
    for _ in range(3):
        await recorder.prepare(f"MSG.SEND.{box}", b"x")
    delete_second = was(gone2=False).sets(gone2=True)

    def shown(reply: Reply) -> Claim:
        ids = [each["msg_id"] for each in reply["messages"]]
        return was(gone1=1 not in ids, gone2=2 not in ids, gone3=3 not in ids)

    return lambda _: [
        Call(
            f"MSG.DELETE.{box}.1",
            {},
            was(gone1=False).sets(gone1=True),
            refusals={"MESSAGE_NOT_FOUND": was(gone1=True)},
        ),
        Call(
            f"MAILBOX.DELETE.{box}.2",
            {},
            delete_second,
            lambda reply: delete_second if reply["deleted"] else was(gone2=True),
        ),
        Call(
            f"MAILBOX.PURGE.{box}",
            {"what": "messages"},
            ALWAYS.sets(gone1=True, gone2=True, gone3=True),
        ),
        Call(f"MSG.QUERY.{box}", shows=shown),
    ]


async def delay(recorder: Recorder, box: str) -> Script:
    await create(recorder, box)
    delay_id = (await recorder.prepare(f"MSG.SEND.{box}", b"x", delay=DAY_S))["delay_id"]
    due_s = (await recorder.prepare(f"MSG.DELAYED.{box}"))["messages"][0]["create_time_ms"] // 1000
    waits, missing = was(gone=False), {"MESSAGE_NOT_FOUND": was(gone=True)}

    def shown(reply: Reply) -> Claim:
        if not reply["messages"]:
            return was(gone=True)
        [message] = reply["messages"]
        return was(gone=False, later_s=message["create_time_ms"] // 1000 - due_s)

    return lambda n: [
        Call(
            f"MSG.MOVE.{box}.{delay_id}", {"at": due_s + n}, waits.sets(later_s=n), refusals=missing
        ),
        Call(f"MSG.CANCEL.{box}.{delay_id}", {}, ALWAYS.sets(gone=True)),
        Call(f"MSG.DELAYED.{box}", shows=shown),
    ]


async def group(recorder: Recorder, box: str) -> Script:
    await lease(recorder, box)
    return lambda _: [
        Call(
            f"GROUP.REMOVE.{box}",
            {"group_name": "g"},
            was(gone=False).sets(gone=True),
            refusals={"GROUP_NOT_FOUND": was(gone=True)},
        ),
        Call(f"MAILBOX.INFO.{box}", shows=lambda reply: was(gone=not reply["groups"])),
    ]


async def ack(recorder: Recorder, box: str) -> Script:
    """ACKs with the same fencing token race. Only the output of the winner may appear."""
    await create(recorder, f"{box}.out")
    message = await lease(recorder, box)
    delivery = {"group_name": "g", "msg_id": message["msg_id"], "fence": message["fence"]}
    # A crash can forget a lease in its first second, but not one that was renewed.
    await recorder.prepare(
        f"MSG.ACK.{box}", delivery | {"outcome": "working"}, may_get="DELIVERY_LOST"
    )
    return lambda n: [
        Call(
            f"MSG.ACK.{box}",
            delivery | {"sends": [{"to": f"{box}.out", "payload": str(n)}]},
            was(output="").sets(output=n),
            refusals={"DELIVERY_LOST": was_not(output="")},
            headers={"mq9-msg-id": str(n)},
        ),
        Call(
            f"MSG.FETCH.{box}", _LEASE, shows=lambda reply: was(redelivered=len(reply["messages"]))
        ),
        Call(
            f"MSG.QUERY.{box}.out",
            {"encoding": "text"},
            shows=lambda reply: was(output=joined(reply["messages"], "payload")),
            kind="effects on other mailboxes",
        ),
    ]


async def upload(recorder: Recorder, box: str) -> Script:
    await create(recorder, box)
    object_id = recorder.random.randbytes(16).hex()
    return lambda n: [
        Call(
            f"OBJECT.PUT.{box}",
            b"%d" % n,
            was(data="").sets(data=n),
            refusals={"INVALID_REQUEST": was_not(data="")},
            headers={"mq9-object": object_id, "mq9-part": "0"},
        ),
        Call(
            f"OBJECT.GET.{box}",
            {"id": object_id, "part": 0},
            shows=lambda reply: was(data=b64decode(reply["data"]).decode()),
            refusals={"OBJECT_NOT_FOUND": was(data="")},
        ),
    ]


async def schedule(recorder: Recorder, box: str) -> Script:
    await create(recorder, box)
    name, exists, missing = {"name": "s"}, was_not(every=""), {"SCHEDULE_NOT_FOUND": was(every="")}

    def shown(reply: Reply) -> Claim:
        found = reply["schedules"]
        return was(every=joined(found, "every"), paused=joined(found, "paused"))

    return lambda n: [
        Call(
            f"SCHEDULE.SET.{box}",
            name | {"every": DAY_S + n, "message": {"payload": "x"}},
            ALWAYS.sets(every=DAY_S + n),
        ),
        Call(f"SCHEDULE.RUN.{box}", name, exists.increments("runs"), refusals=missing),
        Call(f"SCHEDULE.PAUSE.{box}", name, exists.sets(paused=True), refusals=missing),
        Call(f"SCHEDULE.REMOVE.{box}", name, exists.sets(every="", paused=False), refusals=missing),
        Call(f"SCHEDULE.LIST.{box}", shows=shown),
        Call(f"MSG.QUERY.{box}", shows=lambda reply: was(runs=len(reply["messages"]))),
    ]


async def webhook(recorder: Recorder, box: str) -> Script:
    """The mailbox stays empty, so the webhook is never called."""
    await create(recorder, box)
    url, missing = recorder.target.webhook_url, {"WEBHOOK_NOT_FOUND": was(url="")}
    return lambda n: [
        Call(f"WEBHOOK.SET.{box}", {"url": f"{url}/{n}"}, ALWAYS.sets(url=f"{url}/{n}")),
        Call(f"WEBHOOK.REMOVE.{box}", {}, was_not(url="").sets(url=""), refusals=missing),
        Call(
            f"WEBHOOK.GET.{box}",
            shows=lambda reply: was(url=reply["webhook"]["url"]),
            refusals=missing,
        ),
    ]


async def bucket(recorder: Recorder, name: str) -> Script:
    """Put, compare-and-swap and get of one key, as NATS clients send them."""
    stream, subject, kind = f"KV_{name}", f"$KV.{name}.k", "key-value buckets"
    config = {"name": stream, "subjects": [f"$KV.{name}.>"], "max_msgs_per_subject": 1}
    await recorder.prepare(f"$JS.API.STREAM.CREATE.{stream}", config)
    wrong_revision, no_message = "10071", "10037"
    seen = 0

    def shown(reply: Reply) -> Claim:
        nonlocal seen
        seen = reply["message"]["seq"]
        return was(revision=seen, value=b64decode(reply["message"]["data"]).decode())

    return lambda n: [
        Call(
            subject,
            b"%d" % n,
            was(revision=seen).sets(value=n).increments("revision"),
            refusals={wrong_revision: was_not(revision=seen)},
            headers={"Nats-Expected-Last-Subject-Sequence": str(seen)},
            kind=kind,
        ),
        Call(subject, b"%d" % n, ALWAYS.sets(value=n).increments("revision"), kind=kind),
        Call(
            f"$JS.API.STREAM.MSG.GET.{stream}",
            {"last_by_subj": subject},
            shows=shown,
            refusals={no_message: was(revision=0)},
            kind=kind,
        ),
    ]


WORKLOADS: Final = (
    mailbox,
    pause,
    log,
    key,
    duplicate,
    deletion,
    delay,
    group,
    ack,
    upload,
    schedule,
    webhook,
    bucket,
)
