"""With tenants, the names on monitoring pages need a login."""

import http.client
import json
from contextlib import closing
from dataclasses import replace
from hashlib import sha256

import pytest

from broker_node.cli.diagnosis.monitor_login import authorization
from broker_node.cli.diagnosis.top import MonitorSession
from broker_node.monitor.http import PAGES
from mq9.access.tenants import grants_of
from tests.support.console import checked_command

KEYS = {name: f"mq9_{name[0] * 16}_{name[0] * 64}" for name in ("acme", "boss", "clerk")}
USERS = [
    f"user {name} {'groups=tenant:acme ' * (name == 'acme')}key={key[4:20]}:{sha256(key.encode()).hexdigest()}"
    for name, key in KEYS.items()
]
QUERY = "?subs=1&streams=true&consumers=true"
NAMES = ("acme", "payroll", "patient", "merger", "takeover", "lawyers")


def get(hosted, path, token=""):
    host = hosted.monitor_url.removeprefix("http://")
    with closing(http.client.HTTPConnection(host, timeout=10)) as web:
        web.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
        reply = web.getresponse()
        return reply.status, reply.read().decode()


@pytest.fixture
def start(host, tmp_path):
    def start(*lines):
        (tmp_path / "access").write_text("\n".join(lines))
        return host(monitor_port=0, access_file=str(tmp_path / "access"))

    return start


@pytest.fixture
def with_tenant(start):
    hosted = start(*USERS, "tenant acme", *grants_of("acme"), "boss may manage $mailboxes.>")
    client = hosted.raw(auth_token=KEYS["acme"], name="payroll", lang="payroll", version="payroll")
    client.sub(b"acme.patient")
    box = {"name": "merger", "public": True, "desc": "takeover"}
    client.call(b"$mq9.AI.MAILBOX.CREATE", box)
    checked_command(client, "MSG.SEND.merger", b"a draft")
    checked_command(client, "MSG.FETCH.merger", {"group_name": "lawyers", "deliver": "earliest"})
    return hosted


@pytest.mark.parametrize("user", ["", "acme", "clerk"])
def test_no_page_names_anything_of_a_tenant(with_tenant, user):
    paths = [*PAGES, "/jsz"]
    for path in (
        *paths,
        *(f"/console/pages{each}" for each in paths if user == "clerk"),
        "/metrics",
    ):
        status, text = get(with_tenant, path + QUERY, KEYS.get(user, ""))
        assert (path, status, [name for name in NAMES if name in text]) == (path, 200, [])


def test_tenant_gets_no_page_below_the_path_of_the_console(with_tenant):
    paths = (f"/console/pages{each}" for each in (*PAGES, "/jsz"))
    assert {get(with_tenant, path, KEYS["acme"])[0] for path in paths} == {403}


@pytest.mark.parametrize("change", [{"tls_verify": True}, {"monitor_host": "192.0.2.1"}])
def test_console_has_no_page_for_one_who_may_not_connect(host, change):
    hosted = host(monitor_port=0)
    hosted.server.clients.settings = replace(hosted.settings, **change)  # It still is on localhost.
    assert get(hosted, "/console/pages/connz")[0] == 403


def test_numbers_need_no_login(with_tenant):
    page = json.loads(get(with_tenant, "/mailz")[1])
    (row,) = page["mailboxes"]
    assert (page["names_hidden"], row["messages"], row["groups"][0]["lag"]) == (True, 1, 1)
    assert row["id"].isdigit()


@pytest.mark.parametrize("prefix", ["", "/console/pages"])
def test_user_who_may_list_all_mailboxes_sees_the_names(with_tenant, prefix):
    assert "lawyers" in get(with_tenant, f"{prefix}/mailz", KEYS["boss"])[1]
    assert "acme.patient" in get(with_tenant, f"{prefix}/connz?subs=1", KEYS["boss"])[1]
    assert get(with_tenant, f"{prefix}/mailz", "wrong")[0] == 401


def test_path_of_the_console_has_no_page_without_a_login(start):
    hosted = start(*USERS)
    hosted.raw(auth_token=KEYS["clerk"], name="payroll")
    assert get(hosted, "/console")[0] == 302
    assert "payroll" in get(hosted, "/connz", "token of a proxy")[1]
    assert {get(hosted, f"/console/pages{path}")[0] for path in PAGES} == {401}
    assert "payroll" in get(hosted, "/console/pages/connz", KEYS["clerk"])[1]
    assert get(start("anyone may send jobs"), "/console/pages/connz")[0] == 200


@pytest.mark.parametrize(("token", "group"), [(KEYS["boss"], "lawyers"), ("wrong", "(hidden)")])
def test_commands_log_in_with_the_environment(with_tenant, monkeypatch, token, group):
    monkeypatch.setenv("MQ9_TOKEN", token)
    page = MonitorSession().page(with_tenant.monitor_url, "/mailz")
    assert page["mailboxes"][0]["groups"][0]["name"] == group


def test_credentials_cross_no_network_without_tls():
    assert not authorization("http://broker.example:8222", {"MQ9_TOKEN": "t"})
    assert authorization("https://broker.example", {"MQ9_TOKEN": "t"}) == "Bearer t"
    assert (
        authorization("http://[::1]:8222", {"MQ9_USER": "a", "MQ9_PASSWORD": "b"}) == "Basic YTpi"
    )
