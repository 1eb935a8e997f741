"""Tasks by their idempotency keys and by filters, in a tenant."""

from tests.protocols.http.jobs import Job, job, site  # noqa: F401  # fixtures


def test_member_finds_repairs_and_deletes_an_order(job: Job) -> None:  # noqa: F811
    member, named = job.member, f"{job.box}/tasks/order%2F7.1"
    member.create("talk")
    headers = {
        "Idempotency-Key": "order/7.1",
        "mq9-session": "talk",
        "mq9-signal": '{"name": "paid"}',
    }
    assert member.submit(job.box, headers) == member.submit(job.box, headers)
    assert len(member.get(f"{named}/signals")["signals"]) == 2
    assert job.shop.get(f"acme.{named}").status == 404
    assert member.get("/v1/pages/" + member.post(f"{named}/token")["token"])["state"] == "submitted"
    wanted = {"filter": {"session": "talk"}}
    assert [each["msg_id"] for each in member.post(f"{job.box}/task-search", wanted)["tasks"]] == [
        "order/7.1"
    ]
    counted = member.post(f"{job.box}/task-bulk", {"action": "cancel", **wanted})
    assert (
        member.post(
            f"{job.box}/task-bulk", {"action": "cancel", "after": counted["next"], **wanted}
        )["done"]
        == 1
    )
    assert member.post(f"{job.box}/task-count", wanted)["states"] == {"canceled": 1}
    assert [
        member.post(f"{named}/delete", b"", {"Idempotency-Key": "once"}).status for _ in range(2)
    ] == [200, 200]
    assert member.get(named).status == 404


def test_repeated_webhook_counts_once(job: Job) -> None:  # noqa: F811
    member = job.member
    assert member.submit(job.box, {"webhook-id": "created"}) == member.submit(
        job.box, {"webhook-id": "created"}
    )
    for event in ("tea", "milk", "tea"):
        member.submit(
            job.box,
            {"Idempotency-Key": "cart", "webhook-id": event, "mq9-signal": '{"name": "add"}'},
        )
    assert len(member.get(f"{job.box}/tasks/cart/signals")["signals"]) == 2


def test_idempotency_key_with_another_input_is_refused(job: Job) -> None:  # noqa: F811
    member, path, key = job.member, f"{job.box}/tasks", {"Idempotency-Key": "order-7"}
    task = member.post(path, b'{"order":7,"euros":30}', key)["task"]
    assert member.post(path, b'{"euros": 30, "order": 7}\n', key)["task"] == task
    refusal = member.post(path, b'{"order":8}', key)
    assert (refusal.status, refusal["code"], refusal["task"]) == (409, "MSG_ID_REUSED", task)
    assert member.post(path, b'{"order":8}', key | {"mq9-use-existing": "1"})["task"] == task
    deliveries = [member.post(path, body, {"webhook-id": "event-1"}) for body in (b"1", b"2")]
    assert [each.get("duplicate") for each in deliveries] == [None, True]
