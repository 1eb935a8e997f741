"""A caller derives a token for a web page. tests/protocols/http/test_pages.py has what it permits."""

import pytest

from sdk.conformance.driver import Driver, DriverError
from tests.conftest import MakeServer
from tests.protocols.http.client import Http

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]


async def test_token_reads_or_also_answers(start_server: MakeServer, sdk: Driver) -> None:
    """O5: each client asks for the rights and the lifetime that its program gives."""
    server = start_server(http_port=0)
    client, http = await sdk.connect(server.url), Http(server.values["http_port"])
    http.create("pages")
    task = await client.submit("pages", "work")
    (message,) = http.fetch("pages")
    http.post(
        f"pages/tasks/{message['task']}/update",
        {"fence": message["fence"], "state": "input-required", "event": "Which?"},
    )

    reader, writer = [
        f"/v1/pages/{await task.token(ttl_s=600, may_answer=each)}" for each in (False, True)
    ]
    assert http.get(reader)["questions"][0]["question"] == "Which?"
    assert [http.post(f"{page}/answer", {"answer": "tea"}).status for page in (reader, writer)] == [
        403,
        200,
    ]
    with pytest.raises(DriverError, match="ttl_ms"):
        await task.token(ttl_s=31 * 86_400, may_answer=False)
    await client.close()
