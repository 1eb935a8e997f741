"""Credentials, grants, tenants and quotas of HTTP clients, with TLS."""

import asyncio
import base64
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import mq9
from broker_node.access.rules.identities import new_api_key
from broker_node.access.rules.passwords import hash_password
from mq9.access.tenants import grants_of
from mq9.common.config.limits import ACCESS_TOKEN_SKEW_S
from tests.conftest import MakeServer
from tests.protocols.http.client import Http, read_reply
from tests.support.certificates import Authority, client_context
from tests.support.issuer import Issuer
from tests.support.server import ServerProcess

pytestmark = pytest.mark.slow
KEYS = {
    name: new_api_key(name) for name in ("sender", "worker", "leaver", "single", "member", "slow")
}


class SecuredHttpServer(NamedTuple):
    """A server with TLS and access control, and the issuer of its tokens."""

    server: ServerProcess
    tls: Any
    issuer: Issuer

    def http(self, user: str = "") -> Http:
        return Http(
            self.server.values["http_port"], KEYS[user][0] if user in KEYS else user, self.tls
        )

    def remove(self, line: str) -> None:
        async def change() -> None:
            async with mq9.connect(
                self.server.url.replace("nats", "tls"), token="operator", tls=self.tls
            ) as client:
                text = (await client.command("ACCESS.GET", fields={}))["document"]
                await client.command(
                    "ACCESS.SET", fields={"previous": text, "document": text.replace(line, "")}
                )

        asyncio.run(change())


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredHttpServer]:
    directory = tmp_path_factory.mktemp("site")
    authority, issuer = Authority(directory), Issuer(directory)
    pair = authority.issue("server")
    lines = [
        *(
            line.replace("user member", "user member groups=tenant:acme")
            for _, line in KEYS.values()
        ),
        *(f"{user} may send jobs.>" for user in ("anna", "sender", "leaver", "single", "service")),
        f"user anna password={hash_password('a long: password')}",
        "worker may receive jobs.>",
        "limit single connections=1",
        "slow may send jobs.> rate=1/s",
        "other may send other",
        "tenant acme",
        *grants_of("acme"),
    ]
    (directory / "access").write_text("\n".join(lines))
    server = ServerProcess(
        directory,
        http_port=0,
        access_file=str(directory / "access"),
        tls_cert=str(pair.cert),
        tls_key=str(pair.key),
        token="operator",
        **dict[str, Any](issuer.settings),
    ).start()
    site = SecuredHttpServer(server, client_context(authority), issuer)
    try:
        for box in ("jobs.in", "jobs.lost", "jobs.tasks"):
            site.http("operator").create(box)
        yield site
        server.check_idle()
    finally:
        assert server.stop() == 0
    server.check_log()


def basic(text: str) -> dict[str, str]:
    return {"Authorization": f"Basic {base64.b64encode(text.encode()).decode()}"}


def test_each_kind_of_credentials_is_a_user(site: SecuredHttpServer) -> None:
    anna, key = basic("anna:a long: password"), {"Idempotency-Key": "of each user"}
    for headers in (
        {},
        basic("anna:wrong"),
        {"Authorization": "Basic é"},
        {"Authorization": "Bearer é"},
    ):
        reply = site.http().post("jobs.in/messages", b"x", headers)
        assert (reply.status, reply.headers["WWW-Authenticate"]) == (401, "Bearer")
    assert (
        site.http().post("jobs.in/messages", b"x", anna | {"Origin": "https://page.test"}).status
        == 403
    )
    site.http().post("jobs.in/messages", b"x", anna | key)
    site.http("sender").post("jobs.in/messages", b"x", key | {"Host": "balancer.test"})
    site.http(site.issuer.token("service")).post("jobs.in/messages", b"x", key)
    assert site.http("sender").post("jobs.in/fetch", {"group_name": "g"}).status == 403
    assert len(site.http("operator").fetch("jobs.in", num_msgs=9)) == 3


def test_rate_of_a_grant_counts_all_requests(site: SecuredHttpServer) -> None:
    replies = [site.http("slow").post("jobs.tasks/messages", b"x") for _ in range(8)]
    assert {(each.status, each.headers.get("Retry-After")) for each in replies} == {
        (200, None),
        (403, "1"),
    }


def test_waiting_fetch_ends_with_its_grant(site: SecuredHttpServer) -> None:
    waiting = site.http("worker").begin(
        "jobs.lost/fetch", {"group_name": "g", "max_wait_ms": 60_000}
    )
    assert not site.http("worker").fetch("jobs.lost")
    site.remove("worker may receive jobs.>")
    assert read_reply(waiting).status == 403
    site.http("sender").post("jobs.lost/messages", b"x")
    assert site.http("operator").fetch("jobs.lost")[0]["deliveries"] == 1


def test_streams_end_with_their_credentials(site: SecuredHttpServer) -> None:
    task = site.http("leaver").submit("jobs.tasks")
    with site.http("leaver").follow(task) as events:
        site.remove(KEYS["leaver"][1])
        assert list(events)[-1].data["code"] == "FORBIDDEN"


def test_quota_counts_open_requests(site: SecuredHttpServer) -> None:
    http = site.http("single")
    task = http.submit("jobs.tasks")
    with http.follow(task) as events:
        refused = http.get(task)
        assert (refused.status, refused.headers["Retry-After"]) == (429, "1")
        site.http("sender").post(f"{task}/cancel")
        assert list(events)[-1].kind == "end"
    assert http.get(task)["state"] == "canceled"


def test_tenant_uses_short_addresses(site: SecuredHttpServer) -> None:
    http = site.http("member")
    assert http.post("jobs.in/messages", b"x").status == 404
    http.create("own")
    task = http.submit("own")
    with http.follow(task) as events:
        site.remove("other may send other")
        assert http.ack("own", http.fetch("own")[0]).status == 200
        assert list(events)[-1].data["mail_address"] == "own"
    assert site.http("operator").get(f"acme.{task}")["state"] == "completed"


def test_tenant_downloads_its_files(site: SecuredHttpServer) -> None:
    http, url = site.http("member"), site.server.url.replace("nats", "tls")
    http.create("scans")
    with mq9.connect_sync(url, token=KEYS["member"][0], tls=site.tls) as client:
        client.submit("scans", [mq9.File(b"invoice")])
    reference = json.loads(http.fetch("scans")[0]["payload"])[0]["$object"]
    assert http.download(reference) == b"invoice"
    assert site.http().get(f"acme.scans/objects/{reference['id']}?parts=1").status == 401


def test_wait_ends_with_its_access_token(site: SecuredHttpServer) -> None:
    task = site.http("sender").submit("jobs.tasks")
    assert (
        site.http(site.issuer.token("service", 1.5 - ACCESS_TOKEN_SKEW_S))
        .get(f"{task}?max_wait_ms=60000")
        .status
        == 401
    )


def test_certificate_is_a_user(start_server: MakeServer, tmp_path: Path) -> None:
    authority, access = Authority(tmp_path), tmp_path / "access"
    pair = authority.issue("server")
    access.write_text("user tool certificate=tool.test\ntool may send own")
    tls = {"tls_cert": pair.cert, "tls_key": pair.key, "tls_ca": pair.ca, "tls_verify": True}
    server = start_server(http_port=0, access_file=str(access), **tls)
    http = Http(
        server.values["http_port"],
        tls=client_context(authority, authority.issue("tool", hosts=["tool.test"])),
    )
    assert http.post("other/messages", b"x")["error"] == "not allowed: tool may not send other"


def test_user_approves_but_not_through_a_task_token(site: SecuredHttpServer) -> None:
    operator, sender = site.http("operator"), site.http("sender")
    operator.create("jobs.approved")
    task = sender.submit("jobs.approved")
    page = f"/v1/pages/{sender.post(f'{task}/token', {'may_answer': True})['token']}"

    def ask(**form: object) -> None:
        (message,) = operator.fetch("jobs.approved")
        update = {"fence": message["fence"], "state": "input-required", "ask": form}
        assert operator.post(f"{task}/update", update).status == 200

    ask(approvers=["sender"])
    assert "sender" not in json.dumps(site.http().get(page))
    answer = {"answer": True, "on_behalf_of": "Bob"}
    attempts = ((site.http(), page), (operator, task), (sender, task))
    assert [http.post(f"{path}/answer", answer).status for http, path in attempts] == [
        403,
        403,
        200,
    ]
    ask()
    (question,) = site.http().get(page)["questions"]
    assert site.http().post(f"{page}/answer", {"answer": True, "id": question["id"]}).status == 200
    late = {"answer": True, "id": question["id"]}
    assert site.http().post(f"{page}/answer", late)["error"].endswith("somebody has answered first")
    assert "a task token of sender has" in sender.post(f"{task}/answer", late)["error"]
    first, second = sender.get(task)["answers"]
    assert (first["user"], first["on_behalf_of"]) == ("sender", "Bob")
    assert ("user" in second, second["token_of"]) == (False, "sender")
