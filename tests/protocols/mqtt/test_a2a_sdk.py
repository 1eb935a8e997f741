"""The SDK of A2A over MQTT and the client of mq9 call each other, on real brokers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import mq9
from tests.cluster.processes import Cluster
from tests.support.server import ServerProcess

pytest.importorskip(
    "broker_node.features.agent_protocols.a2a_mqtt", reason="the feature can be removed"
)
sdk = pytest.importorskip("a2a_over_mqtt", reason="the SDK is optional")
aiomqtt = pytest.importorskip("aiomqtt", reason="it comes with the SDK")
pytestmark = pytest.mark.anyio

OFFER = {"tags": ["offer:a2a-mqtt"]}


class Weather(sdk.Responder):
    async def on_request(self, request: Any, stream: Any) -> str:
        await stream("looking")
        return f"sunny in {request.text}"


async def shout(text: str) -> str:
    return text.upper()


def place(port: int) -> dict[str, Any]:
    return {
        "mqtt": sdk.MqttConfig(host="127.0.0.1", port=port),
        "topics": sdk.TopicSpace(org="acme", unit="plant"),
    }


async def wait_for_cards(port: int) -> None:
    missing = {"Weather", "acme.plant.shout"}
    async with aiomqtt.Client(**place(port)["mqtt"].client_kwargs()) as reader:
        await reader.subscribe(place(port)["topics"].discovery_wildcard(), qos=1)
        while missing:
            card = await anext(reader.messages)
            if ("a2a-status", "online") in card.properties.UserProperty:
                missing.discard(sdk.parse_card(card.payload)["name"])


@asynccontextmanager
async def agents(client: mq9.Client, port: int) -> AsyncIterator[None]:
    card = sdk.build_card(
        name="Weather", description="Forecasts the weather", url=f"mqtt://127.0.0.1:{port}"
    )
    job = asyncio.create_task(Weather(agent_id="weather", card=card, **place(port)).run())
    try:
        async with (
            asyncio.timeout(90),
            client.agent("acme.plant.shout", "Shouts", card=OFFER) as me,
            me.work(shout),
        ):
            await wait_for_cards(port)
            while not await client.agent_discover("weather"):
                pass  # the registration follows the card
            yield
    finally:
        job.cancel()
        await asyncio.gather(job, return_exceptions=True)


async def call_all(client: mq9.Client, port: int) -> None:
    async def ask(agent: str) -> str:
        request = sdk.A2ARequest(text="Oslo", request_id="1").to_json()
        parts = [part async for part in sdk.Requester(**place(port)).stream(agent, request, "1")]
        assert "artifact" in dict(parts), parts
        return dict(parts)["artifact"]

    async def submit() -> object:
        return await (await client.submit("acme.plant.weather", "Rome")).result()

    assert await asyncio.gather(ask("weather"), ask("shout"), submit()) == [
        "sunny in Oslo",
        "OSLO",
        "sunny in Rome",
    ]


@pytest.mark.slow
async def test_both_directions(shared_mqtt: ServerProcess) -> None:
    async with mq9.connect(shared_mqtt.url) as client, agents(client, shared_mqtt.mqtt_port):
        await call_all(client, shared_mqtt.mqtt_port)


@pytest.mark.long
async def test_both_directions_while_brokers_are_killed(tmp_path: Path) -> None:
    """The SDK does not reconnect, so its agent starts again after the end of its own broker."""
    async with (
        Cluster(tmp_path, metas=1, mqtt_port=0) as cluster,
        mq9.connect([each.url for each in cluster.running]) as client,
    ):
        first, second, _ = (each.mqtt_port for each in cluster.running)
        async with agents(client, first):
            await call_all(client, second)
            for name in cluster.names[1:]:
                cluster.kill(name)
                await call_all(client, first)
                cluster.start(name)
                await cluster.settled()
            cluster.kill(cluster.names[0])
        task = await client.submit("acme.plant.weather", "Bern")
        async with agents(client, second):
            assert await task.result() == "sunny in Bern"
            await call_all(client, second)
