"""No key of a tenant reaches another tenant, at any gateway."""

import uuid
from pathlib import Path

import httpx
import pytest

import mq9
from mq9.integrations.tools import AgentTools, ToolFailed
from tests.access.gateway_keys import DOCUMENT, KEYS
from tests.access.tenant_clients import call, connect
from tests.conftest import MakeServer
from tests.integrations.a2a.gateway import DEADLINE_S, VERSION, StartGateway, start_gateway
from tests.support.later import BrokersWithUsers

__all__ = ["start_gateway"]


def test_full_address_is_the_same_mailbox_for_all_tenants(scene: BrokersWithUsers) -> None:
    acme, other = connect(scene, "acme"), connect(scene, "acme2")
    expected = {
        "error": "",
        "user": "acme",
        "tenant": "acme",
        "full_address": "acme.payroll",
        "may_send": True,
    }
    assert call(acme, "ACCESS.CHECK", mail_address="payroll") == expected
    assert [
        call(each, "ACCESS.CHECK", full_address="acme.payroll")["may_send"]
        for each in (acme, other)
    ] == [True, False]
    assert not call(other, "ACCESS.CHECK", full_address=f"acme.payroll~{'t' * 22}")["may_send"]
    assert call(other, "ACCESS.CHECK", full_address="acme2.>")["code"] == "INVALID_REQUEST"


@pytest.mark.slow
@pytest.mark.anyio
async def test_no_gateway_leads_to_the_agent_of_another_tenant(
    start_server: MakeServer, start_gateway: StartGateway, tmp_path: Path
) -> None:
    (tmp_path / "access").write_text(DOCUMENT)
    server = start_server(
        access_file=str(tmp_path / "access"), token="t0ken", http_port=0, monitor_port=0
    )
    headers = {
        name: {"Authorization": f"Bearer {key}", **VERSION} for name, (key, _) in KEYS.items()
    }
    async with (
        mq9.connect(server.url, token=KEYS["acme"][0], timeout_s=DEADLINE_S) as acme,
        mq9.connect(server.url, token=KEYS["beta"][0], timeout_s=DEADLINE_S) as beta,
        acme.agent("payroll", "Knows the salaries") as agent,
        httpx.AsyncClient(timeout=DEADLINE_S) as http,
    ):
        await beta.mailbox_create("payroll")
        for name, token in (("acme.payroll", "t0ken"), ("payroll", KEYS["acme"][0])):
            url = start_gateway(server.url, name, MQ9_TOKEN=token, MQ9_TIMEOUT=str(DEADLINE_S))
            for user, status in {"acme": 200, "partner": 200, "beta": 401, "reader": 401}.items():
                message = {
                    "messageId": str(uuid.uuid4()),
                    "role": "ROLE_USER",
                    "parts": [{"text": user}],
                }
                body = {"message": message, "configuration": {"returnImmediately": True}}
                assert (
                    await http.post(f"{url}/message:send", json=body, headers=headers[user])
                ).status_code == status
        mailboxes = f"http://127.0.0.1:{server.values['http_port']}/v1/mailboxes"
        sent = await http.post(
            f"{mailboxes}/acme.payroll/messages", content="beta", headers=headers["beta"]
        )
        assert sent.json()["code"] == "MAILBOX_NOT_FOUND"
        for user, total in {"acme": 1, "beta": 0}.items():
            assert (await http.get(f"{server.monitor_url}/agents", headers=headers[user])).json()[
                "total"
            ] == total
        async with AgentTools(beta, "assistant") as tools:  # those of the MCP server
            with pytest.raises(ToolFailed, match="payroll"):
                await tools.call("send_message", {"to": "acme.payroll", "text": "beta"})
        assert [each.text for each in await acme.query(agent.address)] == ["acme", "partner"] * 2
