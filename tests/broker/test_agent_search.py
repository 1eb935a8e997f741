"""Searches for agents over HTTP: pages, filters, the forms of ARD, and who may search."""

import base64
import json
import urllib.error
import urllib.parse
import urllib.request
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from broker_node.access.rules.passwords import hash_password
from tests.broker.conftest import Host
from tests.broker.hosted import Hosted
from tests.conftest import MakeServer

CARD: dict[str, Any] = {
    "protocolVersion": "0.3.0",
    "name": "Übersetzer",
    "description": "translates letters",
    "version": "2.0",
    "skills": [{"id": "de", "name": "German", "tags": ["language"]}],
}

DOCUMENT = f"""\
user finder password={hash_password("a secret")}
user writer password={hash_password("b secret")}
finder may receive $agents
writer may manage $agents.>
"""


def _call(url: str, path: str, body: Any = None, **headers: str) -> tuple[int, dict[str, Any]]:
    """GET, or POST with a body. Returns the status and the page."""
    data = json.dumps(body).encode() if body is not None else None
    request = urllib.request.Request(url + path, data, headers)  # noqa: S310  # the server of this test
    try:
        with urllib.request.urlopen(request, timeout=30) as response:  # noqa: S310  # see above
            return response.status, json.load(response)
    except urllib.error.HTTPError as failure:
        with failure:
            return failure.code, json.load(failure)


def _login(user: str, password: str) -> str:
    return f"Basic {base64.b64encode(f'{user}:{password}'.encode()).decode()}"


@pytest.fixture
def registry(host: Host) -> Hosted:
    hosted = host(monitor_port=0, embedding="none")
    client = hosted.raw()
    bodies: list[dict[str, Any]] = [
        {"name": "Übersetzer", "mailbox": "letters.in", "agent_card": CARD},
        *(
            {"name": f"clerk.{number}", "payload": "sorts letters", "tags": ["office"]}
            for number in range(4)
        ),
        {"name": "baker", "description": "bakes bread"},
    ]
    for body in bodies:
        assert client.call(b"$mq9.AI.AGENT.REGISTER", body)["error"] == ""
    return hosted


def test_card_of_an_agent_is_an_entry_of_ard(registry: Hosted) -> None:
    status, page = _call(
        registry.monitor_url, "/agents?" + urllib.parse.urlencode({"query": "Übersetzer"})
    )
    assert (status, page["total"], page.get("pageToken")) == (200, 1, None)
    (entry,) = page["items"]
    assert entry.pop("updatedAt").endswith("Z")
    assert entry.pop("identifier").startswith("urn:air:127.0.0.1:ubersetzer.")
    assert entry == {
        "displayName": "Übersetzer",
        "type": "application/a2a-agent-card+json",
        "description": "translates letters",
        "capabilities": ["German"],
        "version": "2.0",
        "metadata": {"mailbox": "letters.in", "status": "online", "state": "active"},
        "data": CARD,
    }


def test_pages_and_filters_of_a_list(registry: Hosted) -> None:
    def names(path: str) -> tuple[list[str], str]:
        status, page = _call(registry.monitor_url, path)
        assert status == 200, page
        return [entry["displayName"] for entry in page["items"]], page.get("pageToken", "")

    assert names("/agents?prefix=bak&verified=0")[0] == ["baker"]
    assert names("/agents?verified=1")[0] == names("/agents?owner=ann")[0] == []
    assert names("/agents?pageSize=5") == (
        ["baker", "clerk.3", "clerk.2", "clerk.1", "clerk.0"],
        "2.5",
    )
    assert names("/agents?pageToken=2.5") == (["Übersetzer"], "")
    assert names("/agents?query=bread") == (["baker"], "")
    assert set(names("/agents?query=letters&tag=office&keywords=1")[0]) == {
        f"clerk.{number}" for number in range(4)
    }
    assert names("/agents?name=clerk.2") == (["clerk.2"], "")
    for wrong in ("filter=x", "pageToken=x", "pageSize=many", "pageSize=0", "pageToken=0.5"):
        status, page = _call(registry.monitor_url, f"/agents?{wrong}")
        assert (status, page["errorCode"]) == (400, "INVALID_ARGUMENT"), wrong


def test_search_as_in_ard(registry: Hosted) -> None:
    def search(**query: Any) -> tuple[int, dict[str, Any]]:
        return _call(
            registry.monitor_url, "/search", {"query": query, "federation": "none", "pageSize": 10}
        )

    status, page = search(text="letters", filter={"type": ["application/a2a-agent-card+json"]})
    (result,) = page["results"]
    assert (status, result["displayName"], result["source"]) == (
        200,
        "Übersetzer",
        f"{registry.monitor_url}/",
    )
    assert isinstance(result["score"], int)
    assert 0 < result["score"] <= 100
    assert len(search(text="letters")[1]["results"]) == 5
    assert (
        len(
            search(
                text="letters", filter={"tags": "office", "metadata.status": ["busy", "online"]}
            )[1]["results"]
        )
        == 4
    )
    assert search(text="letters", filter={"no.such": "field"}) == (200, {"results": []})
    assert search()[0] == search(text=5)[0] == _call(registry.monitor_url, "/search", [])[0] == 400
    (entry,) = _call(registry.monitor_url, "/.well-known/ard.json")[1]["entries"]
    assert (entry["type"], entry["url"]) == (
        "application/ai-registry+json",
        f"{registry.monitor_url}/",
    )


def test_search_leaves_no_connection(registry: Hosted) -> None:
    before = registry.on_loop(lambda: len(registry.server.clients.sessions))
    for _ in range(3):
        assert _call(registry.monitor_url, "/agents")[0] == 200
    assert registry.on_loop(
        lambda: (len(registry.server.clients.sessions), len(registry.server.clients.closing))
    ) == (before, 0)


def test_search_on_a_full_broker_can_be_repeated(registry: Hosted) -> None:
    registry.server.clients.max_connections = 1  # the client that has registered the agents
    assert _call(registry.monitor_url, "/agents") == (
        503,
        {"errorCode": "UNAVAILABLE", "message": "unavailable: maximum connections exceeded"},
    )


def test_other_web_pages_and_open_ports_cannot_search(registry: Hosted) -> None:
    assert _call(registry.monitor_url, "/agents", Origin=registry.monitor_url)[0] == 200
    assert _call(registry.monitor_url, "/agents", Origin="http://evil.example")[0] == 403
    # it listens only on localhost
    registry.server.clients.settings = replace(registry.settings, monitor_host="192.0.2.1")
    status, page = _call(registry.monitor_url, "/agents")
    assert (status, page["errorCode"], "set MQ9_TOKEN" in page["message"]) == (
        403,
        "PERMISSION_DENIED",
        True,
    )


@pytest.mark.slow
def test_only_who_may_find_agents_can_search(start_server: MakeServer, tmp_path: Path) -> None:
    file = tmp_path / "access"
    file.write_text(DOCUMENT)
    url = start_server(
        monitor_port=0, access_file=str(file), token="t0ken", embedding="none"
    ).monitor_url
    for authorization, status in (
        (_login("finder", "a secret"), 200),
        ("Bearer t0ken", 200),
        (_login("writer", "b secret"), 403),
        (_login("finder", "b secret"), 401),
        ("Bearer wrong", 401),
        ("Basic ?", 400),
    ):
        assert _call(url, "/agents", Authorization=authorization)[0] == status, authorization
    assert _call(url, "/agents")[1]["errorCode"] == "UNAUTHENTICATED"
