"""A capability works in place of an address. docs/design/routing.md#clients has the contract."""

from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from sdk.conformance.driver import DriverError
from tests.support.tenants import SELECTED

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

SKILL = "Repairs antique clocks"


class Fleet:
    """Agents with a tag that hides those of other tests."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self._tag = f"t{uuid4().hex}"

    def need(self, text: str = SKILL, **options: Any) -> dict[str, Any]:
        return {"$capability": text, "tags": [self._tag], **options}

    async def add(self, **fields: Any) -> str:
        """The name and address of a new agent."""
        name = f"a{uuid4().hex}"
        await self._client.mailbox_create(name, ttl_s=600)
        card = {"name": name, "mailbox": name, "description": SKILL, "tags": [self._tag], "ttl": 60}
        await self._client.agent_register(card | fields)
        return name


@pytest.fixture
def fleet(client: Any) -> Fleet:
    return Fleet(client)


async def test_decisions(client: Any, fleet: Fleet) -> None:
    """A13: the options reach the broker; NO_AGENT, the dry run and the task explain its decision."""
    offline = await fleet.add(status="offline")
    for call, arguments in ((client.submit, ["x"]), (client.agent_route, [])):
        with pytest.raises(DriverError, match="NO_AGENT") as caught:
            await call(fleet.need(), *arguments)
        assert [(each.agent, each.verdict) for each in caught.value.candidates] == [
            (offline, "offline")
        ]
    task = await client.submit(fleet.need(wait_for_offline=True), "x")
    routing = (await task.status()).routing
    assert (routing.capability, routing.agent, routing.reason) == (
        SKILL,
        offline,
        "wait_for_offline",
    )
    online = await fleet.add()
    for threshold in (0, 0.25):
        routing = await client.agent_route(fleet.need(min_confidence=threshold))
        assert (routing.mail_address, routing.min_confidence, routing.candidates[0].verdict) == (
            online,
            threshold,
            "chosen",
        )
    assert not (await client.task_list(online)).tasks


async def test_files_and_groups(client: Any, fleet: Fleet, tmp_path: Path) -> None:
    """A14: a file and a group reach one agent, and a repeated call the same one, although another has less to do."""
    agent, large, small = await fleet.add(), tmp_path / "large", tmp_path / "small"
    large.write_bytes(bytes(600_000))
    small.write_bytes(b"tick")

    async def submit_all() -> list[str]:
        return [
            (await client.submit(fleet.need(), {"scan": small}, msg_id=f"{agent}.field")).id,
            (await client.submit(fleet.need(), large, msg_id=f"{agent}.file")).id,
            (await client.submit_many(fleet.need(), ["a", "b"], msg_id=f"{agent}.group")).id,
        ]

    await client.send(fleet.need(), large)
    ids = await submit_all()
    await fleet.add()
    assert await submit_all() == ids
    assert len((await client.task_list(agent)).tasks) == 4
    assert await (await client.receive(agent)).read() == large.read_bytes()


async def test_subtasks(client: Any, fleet: Fleet, box: str, tmp_path: Path) -> None:
    """A15: a later run finds the same child, whatever the registry says then. A function can also send to a capability."""
    first, scan = await fleet.add(), tmp_path / "scan"
    scan.write_bytes(b"tick")
    task = await client.submit(box, "go", retry_delay_s=[0])
    worker = await client.work(box)
    run = await worker.event("run")
    child = await run.submit(fleet.need(), {"scan": scan})
    await client.agent_unregister(name=first)
    second = await fleet.add()
    await run.fail("crash")
    run = await worker.event("run")
    assert (await run.submit(fleet.need(), {"scan": scan})).id == child.id
    repair = await (await client.work(first)).event("run")
    assert await client.driver.call("", "read_file", repair.value["scan"]) == b"tick"
    await repair.finish("repaired")
    await run.send(fleet.need(), "thanks")
    await run.finish("done")
    assert await task.result() == "done"
    assert await (await client.receive(second)).value() == "thanks"


async def test_subtask_without_an_agent(client: Any, fleet: Fleet, box: str) -> None:
    """A15: a replay gets NO_AGENT again, so it keeps its fallback. The error fails the task, and `retry` searches again."""
    offline = await fleet.add(status="offline")
    task = await client.submit(box, "go", retry_delay_s=[0])
    worker = await client.work(box)
    run = await worker.event("run")
    with pytest.raises(DriverError, match="NO_AGENT"):
        await run.submit(fleet.need(), "x", name="repair")
    online = await fleet.add()
    await run.fail("crash")
    run = await worker.event("run")
    with pytest.raises(DriverError, match="NO_AGENT") as caught:
        await run.submit(fleet.need(), "x", name="repair")
    assert [each.agent for each in caught.value.candidates] == [offline]
    await run.rethrow()
    with pytest.raises(DriverError, match=f"{offline}.*TASK_FAILED"):
        await task.result()
    await task.retry()
    run = await worker.event("run")
    assert (await run.submit(fleet.need(), "x", name="repair")).id.startswith(f"{online}/")
    await run.finish("done")


async def test_new_version_replaces_an_agent(client: Any, fleet: Fleet) -> None:
    """A24: only the owner can replace an agent, whatever its name and its mailbox are."""
    old, new, thief = (f"Uhrmächer {uuid4().hex}" for _ in range(3))
    own = {"card": {"tags": fleet.need()["tags"]}, "key": "k" * 32}
    await client.agent(old, SKILL, mailbox=f"m{uuid4().hex}", replaces=f"no {old}", **own)
    if not SELECTED:  # The key of a tenant manages all its agents.
        with pytest.raises(DriverError, match="FORBIDDEN"):
            await client.agent(thief, SKILL, replaces=old, **own | {"key": "x" * 32})
    assert [each.agent for each in (await client.agent_route(fleet.need())).candidates] == [old]
    await client.agent(new, "Sells clocks", replaces=old, **own)
    assert (await client.agent_route(fleet.need())).agent == new


async def test_temporary_agent_is_forgotten(client: Any, fleet: Fleet) -> None:
    """A25: its card wins no request after its end."""
    name, patient = f"a{uuid4().hex}", fleet.need(wait_for_offline=True)
    trial = await client.agent(name, SKILL, card={"tags": patient["tags"]}, temporary=True)
    assert (await client.agent_route(patient)).agent == name
    await trial.close()
    with pytest.raises(DriverError, match="NO_AGENT") as caught:
        await client.agent_route(patient)
    assert not caught.value.candidates
