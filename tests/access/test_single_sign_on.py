"""Access tokens with 200 groups and with a new key, at the ports of a real cluster."""

import http.client
from contextlib import closing
from uuid import UUID

import pytest

from tests.cli.conftest import Cli
from tests.cluster.cluster_server import ClusterServer
from tests.support.issuer import Issuer
from tests.support.real_time import block_for
from tests.support.server import ServerProcess

pytestmark = pytest.mark.slow

GROUPS = [*(str(UUID(int=number)) for number in range(199)), "Former admins"]
GRANT = 'group:"Former admins" may send, receive, manage jobs'


@pytest.fixture
def issuer(tmp_path):
    return Issuer(tmp_path)


def _wait_for_schedule(server, *, is_stopped):
    operator = server.raw(auth_token="t0ken")

    while True:  # The schedule notices a change at its next run.
        reply = operator.call(b"$mq9.AI.MAILBOX.INFO.jobs", {})
        if ("ana may not send" in str(reply)) == is_stopped:
            return
        block_for(0.1)


def test_member_of_200_groups_works_on_a_cluster_with_a_new_key(tmp_path, issuer):
    settings = {"token": "t0ken", "oauth_groups_claim": "groups", **issuer.settings}
    server = ClusterServer(tmp_path / "cluster", **settings)
    server.start()
    try:
        document = {"document": GRANT, "previous": ""}
        assert server.raw(auth_token="t0ken").call(b"$mq9.AI.ACCESS.SET", document)["error"] == ""
        issuer.change_key()
        ana = server.raw(auth_token=issuer.token("ana", groups=GROUPS))
        while ana.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "jobs"}).get("code") == "FORBIDDEN":
            pass  # the brokers have not received the document yet
        assert ana.call(b"$mq9.AI.MSG.SEND.jobs", {"order": 7})["error"] == ""

        assert ana.call(b"$mq9.AI.SCHEDULE.SET.jobs", {"every": 1})["error"] == ""
        for number, broker in enumerate(server.cluster.running):  # One of them leads `jobs`.
            has_group = number % 2 == 1
            groups = GROUPS if has_group else GROUPS[:-1]
            broker.raw(auth_token=issuer.token("ana", groups=groups))
            _wait_for_schedule(server, is_stopped=not has_group)
    finally:
        server.close_clients()
        assert server.stop() == 0
    server.check_log()


def test_http_login_and_grant_explain(tmp_path, issuer):
    (tmp_path / "access").write_text("")
    server = ServerProcess(
        tmp_path,
        token="t0ken",
        embedding="none",
        http_port=0,
        access_file=str(tmp_path / "access"),
        oauth_groups_claim="groups",
        **issuer.settings,
    ).start()
    cli = Cli(server.url)
    cli.env["MQ9_TOKEN"] = "t0ken"
    try:
        cli.ok("grant", "add", "group:Former admins", "may", "send", "jobs")
        cli.ok("mailbox", "create", "jobs")
        issuer.change_key()
        token = issuer.token("ana", groups=[f"{each:x<80}" for each in GROUPS] + GROUPS[-1:])
        with closing(http.client.HTTPConnection("127.0.0.1", server.values["http_port"])) as web:
            web.request(
                "POST", "/v1/mailboxes/jobs/messages", "x", {"Authorization": f"Bearer {token}"}
            )
            assert web.getresponse().status == 200

        permitted = 'permitted: group:"Former admins" may send jobs\n'
        assert cli.ok("grant", "explain", "-", "send", "jobs", stdin=token).out == permitted
        by_name = cli.ok("grant", "explain", "ana", "send", "jobs", "--group", "Former admins")
        assert by_name.out == permitted
        foreign = issuer.token("ana", aud="other")
        assert "--oauth-audience" in cli("grant", "explain", "-", "send", "jobs", stdin=foreign).err
    finally:
        assert server.stop() == 0
