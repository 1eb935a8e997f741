"""Access control in a cluster: the meta service stores the access document, and all brokers use it."""

from collections.abc import Iterator
from pathlib import Path

import pytest

import mq9
from broker_node.access.rules.identities import new_api_key
from tests.cluster.cluster_server import ClusterServer
from tests.cluster.processes import Cluster
from tests.meta.cluster import until
from tests.support.issuer import Issuer

TOKEN = "the token of the operator"


@pytest.fixture
def issuer(tmp_path: Path) -> Issuer:
    return Issuer(tmp_path)


@pytest.fixture
def server(tmp_path: Path, issuer: Issuer) -> Iterator[ClusterServer]:
    server = ClusterServer(tmp_path / "cluster", token="t0ken", **issuer.settings)
    server.start()
    yield server
    server.close_clients()
    assert server.stop() == 0
    server.check_log()


@pytest.mark.slow
def test_access_tokens_permit_nothing_without_a_document(
    server: ClusterServer, issuer: Issuer
) -> None:
    operator = server.raw(auth_token="t0ken")
    planner = server.raw(auth_token=issuer.token("planner"))
    assert planner.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "jobs"})["code"] == "FORBIDDEN"
    assert (
        planner.call(b"$mq9.AI.ACCESS.SET", {"document": "", "previous": ""})["code"] == "FORBIDDEN"
    )
    document = {"document": "planner may manage jobs\n", "previous": ""}
    assert operator.call(b"$mq9.AI.ACCESS.SET", document)["error"] == ""
    while planner.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "jobs"}).get("code") == "FORBIDDEN":
        pass  # the brokers have not received the document yet
    assert planner.call(b"$mq9.AI.MAILBOX.INFO.jobs")["error"] == ""


@pytest.mark.slow
@pytest.mark.anyio
async def test_document_applies_on_all_brokers(tmp_path: Path) -> None:
    planner_key, planner = new_api_key("planner")
    worker_key, worker = new_api_key("worker")
    document = f"{planner}\n{worker}\nworker may receive >\n"
    async with Cluster(tmp_path, metas=1, token=TOKEN) as cluster:
        urls = [broker.url for broker in cluster.brokers.values()]

        async def documents() -> set[str]:
            """The documents that the brokers use."""
            found = set()
            for url in urls:
                async with mq9.connect(url, token=TOKEN) as client:
                    found.add(await client.access_get())
            return found

        async def all_use(expected: str) -> bool:
            return await documents() == {expected}

        async with mq9.connect(urls[0], token=TOKEN) as operator:
            await operator.access_set(document, "")
            await until("all brokers to use the document", lambda: all_use(document))

            # At least two of the three clients need another broker.
            box = await operator.mailbox_create()
            await operator.send(box, "hello")
        for url in urls:
            async with mq9.connect(url, token=worker_key) as client:
                assert [
                    message.text
                    for message in await client.fetch(box.send_address, deliver="earliest")
                ] == ["hello"]
            async with mq9.connect(url, token=planner_key) as client:
                with pytest.raises(mq9.Forbidden):
                    await client.fetch(box.send_address)

        cluster.kill(*cluster.metas.names, "b2")
        cluster.start(*cluster.metas.names, "b2")
        await cluster.settled()
        assert await documents() == {document}
        async with mq9.connect(urls[1], token=TOKEN) as operator:
            await operator.access_set(document.replace(worker, ""), document)
        await until(
            "all brokers to use the new document", lambda: all_use(document.replace(worker, ""))
        )
        for url in urls:
            with pytest.raises(mq9.Forbidden):
                await mq9.connect(url, token=worker_key)
