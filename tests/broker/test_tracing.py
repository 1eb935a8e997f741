"""One trace covers the sender, the broker and the receiver. All of them are processes that export to a real OTLP receiver."""

import socket
import subprocess
import sys
from collections.abc import Iterator
from typing import Any, Final

import pytest
from aiohttp import web
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span

from tests.cli.conftest import environment
from tests.conftest import MakeServer
from tests.support.http_service import serving
from tests.support.server import ServerProcess

SET_UP = """
import asyncio, sys, mq9
from mq9.client.data.message import Capability
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(OTLPSpanExporter()))
trace.set_tracer_provider(provider)
"""
SENDER = """
async def main():
    async with mq9.connect(sys.argv[1]) as client:
        private = await client.mailbox_create()
        await client.mailbox_create("orders")
        await client.agent_register({"name": "translator", "description": "Translates French and German texts"})
        with trace.get_tracer("test").start_as_current_span("plan"):
            await client.send("orders", "hello")
            await client.send(private, "secret")
            await client.send(Capability("translate a French text"), "bonjour")
asyncio.run(main())
"""
RECEIVER = """
async def main():
    async with mq9.connect(sys.argv[1]) as client:
        await client.mailbox_create("results")
        async def handle(payload: str, task: mq9.RunningTask):
            with trace.get_tracer("test").start_as_current_span("work"):
                task.send("results", "done")
        async with client.work("orders", handle, group_name="workers"):
            print((await client.receive("results")).headers["traceparent"])
asyncio.run(main())
"""
SEALED = """
from mq9.client.data.keys import new_key
async def main():
    def fail(text):
        raise mq9.TaskFailed(text)
    async with mq9.connect(sys.argv[1], key=new_key("me").private_line()) as client:
        box = await client.mailbox_create(ttl_s=600)
        tasks = [await client.submit(box, "plain words"), await client.submit(box, "sealed words", seal_for="me")]
        async with client.work(box, fail):
            await asyncio.gather(*(task.result() for task in tasks), return_exceptions=True)
asyncio.run(main())
"""


class Collector:
    """The spans that an OTLP receiver got."""

    def __init__(self) -> None:
        self.spans: list[Span] = []
        self.services: set[str] = set()

    async def receive(self, request: web.Request) -> web.Response:
        assert request.path == "/v1/traces"
        for resource in ExportTraceServiceRequest.FromString(await request.read()).resource_spans:
            self.services.update(
                each.value.string_value
                for each in resource.resource.attributes
                if each.key == "service.name"
            )
            self.spans += [span for scope in resource.scope_spans for span in scope.spans]
        return web.Response(content_type="application/x-protobuf")

    def find(self, name: str, kind: int = Span.SPAN_KIND_UNSPECIFIED) -> Span:
        """The only span with this name and kind."""
        (found,) = [
            span
            for span in self.spans
            if span.name == name and kind in (span.kind, Span.SPAN_KIND_UNSPECIFIED)
        ]
        return found


@pytest.fixture
def collector(monkeypatch: pytest.MonkeyPatch) -> Iterator[Collector]:
    collector = Collector()
    with serving(collector.receive) as port:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{port}")
        yield collector


def _run(program: str, url: str, **env: str) -> str:
    command = [sys.executable, "-c", SET_UP + program, url]
    done = subprocess.run(
        command, env=environment(**env), capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def _attributes(span: Any) -> dict[str, str]:
    return {each.key: each.value.string_value or each.value.int_value for each in span.attributes}


@pytest.mark.slow
def test_one_trace_survives_a_restart(start_server: MakeServer, collector: Collector) -> None:
    server = start_server()
    _run(SENDER, server.url)
    server.stop()
    server.start()
    traceparent = _run(RECEIVER, server.url)
    server.stop()
    plan, work = collector.find("plan"), collector.find("work")
    sent = collector.find("send orders", Span.SPAN_KIND_PRODUCER)
    stored = collector.find("send orders", Span.SPAN_KIND_SERVER)
    processed = collector.find("process orders", Span.SPAN_KIND_CONSUMER)
    assert traceparent.startswith(f"00-{plan.trace_id.hex()}-{work.span_id.hex()}-"), (
        "sent by the function"
    )
    assert {span.trace_id for span in (sent, stored, processed, work)} == {plan.trace_id}
    assert [span.parent_span_id for span in (sent, stored, processed, work)] == [
        plan.span_id,
        sent.span_id,
        sent.span_id,
        processed.span_id,
    ]
    assert _attributes(stored) == {
        "messaging.system": "mq9",
        "messaging.destination.name": "orders",
        "mq9.node.id": socket.gethostname(),
        "messaging.operation.name": "send",
        "messaging.operation.type": "send",
        "messaging.destination.template": "orders",
        "messaging.message.id": "1",
    }
    for kind in (Span.SPAN_KIND_CLIENT, Span.SPAN_KIND_SERVER):
        received = [
            span
            for span in collector.spans
            if span.name == "receive orders" and span.kind == kind and span.links
        ]
        assert [(link.span_id, _attributes(link)) for link in received[0].links] == [
            (sent.span_id, {"messaging.message.id": "1"})
        ]
        assert _attributes(received[0])["messaging.consumer.group.name"] == "workers"
    collector.find("send (hidden)", Span.SPAN_KIND_SERVER)
    collector.find("send $agents", Span.SPAN_KIND_SERVER)


@pytest.mark.slow
def test_broker_creates_no_span_for_an_unsampled_trace(
    start_server: MakeServer, collector: Collector
) -> None:
    server = start_server()
    _run(SENDER, server.url, OTEL_TRACES_SAMPLER="always_off")
    server.stop()
    assert collector.spans == []


def test_broker_works_without_a_collector(
    start_server: MakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:1")
    server = start_server()
    client = server.raw()
    client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "box"})
    headers = {"traceparent": f"00-{'a' * 32}-{'b' * 16}-01"}
    assert client.call(b"$mq9.AI.MSG.SEND.box", "x", headers=headers)["msg_id"] == 1
    assert server.stop() == 0


FAILING: Final = """
async def main():
    async with mq9.connect(sys.argv[1]) as client:
        await client.mailbox_create("box")
        await client.send("box", "x")
        try:
            await client.send("missing", "x")
        except mq9.Mq9Error:
            pass
        try:
            with mq9.tracing.process_span("box", (await client.fetch("box"))[0]):
                raise KeyError("x")
        except KeyError:
            pass
asyncio.run(main())
"""


@pytest.mark.slow
def test_failed_spans_have_the_type_of_their_error(
    start_server: MakeServer, collector: Collector, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "service.name=orders%20broker,host.name=h")
    server = start_server()
    _run(FAILING, server.url, OTEL_SERVICE_NAME="client")
    server.stop()
    assert collector.services == {"orders broker", "client"}
    for kind in (Span.SPAN_KIND_PRODUCER, Span.SPAN_KIND_SERVER):
        assert (
            _attributes(collector.find("send missing", kind))["error.type"] == "MAILBOX_NOT_FOUND"
        )
    assert _attributes(collector.find("process box"))["error.type"] == "KeyError"
    assert "error.type" not in _attributes(collector.find("send box", Span.SPAN_KIND_SERVER))


def test_sampled_message_in_a_run_has_a_span(
    start_server: MakeServer, collector: Collector
) -> None:
    server = start_server()
    client = server.raw()
    client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "box"})
    frames = b""
    for number in range(10):
        header = b"NATS/1.0\r\ntraceparent: 00-%b-%b-%02x\r\n\r\n" % (
            b"a" * 32,
            b"b" * 16,
            number in {0, 4},
        )
        frames += b"HPUB $mq9.AI.MSG.SEND.box %d %d\r\n%b%d\r\n" % (
            len(header),
            len(header) + 1,
            header,
            number,
        )
    client.send(frames)
    stored = client.call(b"$mq9.AI.MSG.QUERY.box", {"encoding": "text"})["messages"]
    assert [message["payload"] for message in stored] == [str(number) for number in range(10)]
    server.stop()
    assert [
        _attributes(span)["messaging.message.id"]
        for span in collector.spans
        if span.name == "send box"
    ] == ["1", "5"]


@pytest.mark.slow
def test_failure_for_a_sealed_message_has_no_text(
    shared_server: ServerProcess, collector: Collector
) -> None:
    _run(SEALED, shared_server.url)
    plain, sealed = [span for span in collector.spans if span.name.startswith("process")]
    assert plain.status.code == sealed.status.code == plain.status.STATUS_CODE_ERROR
    assert "plain words" in plain.status.message
    assert "sealed words" not in str(collector.spans)


WAITING: Final = """
async def main():
    async def work(text, task):
        if text == "later" and task.message.attempt == 1:
            raise mq9.RetryLater(0, "the bank is closed")
        return text == "ask" and await task.ask("Sure?", timeout_s=0.001, default=True)
    async with mq9.connect(sys.argv[1]) as client:
        box = await client.mailbox_create(ttl_s=600)
        async with client.work(box, work):
            for text in ("later", "ask"):
                await (await client.submit(box, text)).result()
asyncio.run(main())
"""


@pytest.mark.slow
def test_wait_is_no_error(shared_server: ServerProcess, collector: Collector) -> None:
    _run(WAITING, shared_server.url)
    runs = [span for span in collector.spans if span.name.startswith("process")]
    assert [
        (span.status.code, "error.type" in _attributes(span), len(span.events)) for span in runs
    ] == [(0, False, 0)] * 4


STEPS: Final = """
from mq9.client.data.keys import new_key
async def main():
    async def work(text, task):
        await task.step(text, len, text)
        await task.sleep(text, 0)
    async with mq9.connect(sys.argv[1], key=new_key("me").private_line()) as client:
        box = await client.mailbox_create(ttl_s=600)
        print(box.send_address)
        async with client.work(box, work):
            await (await client.submit(box, "plain")).result()
            await (await client.submit(box, "secret", seal_for="me")).result()
asyncio.run(main())
"""


@pytest.mark.slow
def test_spans_hide_sealed_names_and_private_addresses(
    shared_server: ServerProcess, collector: Collector
) -> None:
    address = _run(STEPS, shared_server.url).strip()
    names = [span.name for span in collector.spans if span.kind == Span.SPAN_KIND_INTERNAL]
    assert names == ["step plain", "wait sleep", "step", "wait sleep"]
    assert _attributes(collector.find("step"))["mq9.task.id"].startswith("(hidden)/")
    assert "secret" not in str(collector.spans)
    assert address not in str(collector.spans)


WITHOUT_SDK: Final = """
import asyncio, sys, mq9
async def main():
    async with mq9.connect(sys.argv[1]) as client:
        jobs, out = [await client.mailbox_create(ttl_s=600) for _ in range(2)]
        async def work(_, task):
            await client.send(out, "by the client")
            await client.submit_many(out, ["in a group"])
            task.send(out, "with the result")
        async with client.work(jobs, work):
            await (await client.submit(jobs, "x", headers={"Traceparent": sys.argv[2]})).result()
        print(*(message.headers["traceparent"] for message in await client.fetch(out)))
asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("first_line", ["", "import opentelemetry.trace"])
def test_context_is_passed_on_without_an_sdk(shared_server: ServerProcess, first_line: str) -> None:
    context = f"00-{'a' * 32}-{'b' * 16}-01"
    command = [sys.executable, "-c", first_line + WITHOUT_SDK, shared_server.url, context]
    output = subprocess.check_output(command, env=environment(), text=True, timeout=60)
    assert output.split() == [context] * 3


IN_TENANT: Final = """
async def main():
    async with mq9.connect(sys.argv[1], tenant="acme") as client:
        box = await client.mailbox_create()
        await client.submit(box.send_address, "x")
        await client.mailbox_create("orders")
        await client.send("orders", "x")
        print(box.send_address)
asyncio.run(main())
"""


@pytest.mark.slow
def test_broker_hides_private_addresses_of_a_tenant(
    start_server: MakeServer, collector: Collector
) -> None:
    server = start_server(embedding="none")
    address = _run(IN_TENANT, server.url).strip()
    server.stop()
    stored = [span.name for span in collector.spans if span.kind == Span.SPAN_KIND_SERVER]
    assert stored == ["send (hidden)", "send acme.orders"]
    assert address not in str(collector.spans)


FORWARDING: Final = """
async def main():
    async with mq9.connect(sys.argv[1]) as client:
        jobs, out = [await client.mailbox_create(ttl_s=600) for _ in range(2)]
        async with client.work(jobs, lambda _, task: task.send(out, "with the result")):
            headers = {"traceparent": f"00-{'a' * 32}-{'b' * 16}-01"}
            await (await client.submit(jobs, "x", headers=headers)).result()
        print((await client.receive(out)).headers["traceparent"])
asyncio.run(main())
"""


@pytest.mark.slow
def test_another_propagator_does_not_split_the_trace(
    shared_server: ServerProcess, collector: Collector
) -> None:
    traceparent = _run(FORWARDING, shared_server.url, OTEL_PROPAGATORS="baggage")
    processed = collector.find("process (hidden)")
    assert traceparent.startswith(f"00-{'a' * 32}-{processed.span_id.hex()}-")


SUBTASKS: Final = """
async def main():
    async def parent(_, task):
        await task.submit("child", "one")
        await task.submit(Capability("Counts words"), "two")
        await task.ask("Again?")
    async with mq9.connect(sys.argv[1]) as client, client.agent("child", "Counts words"):
        await client.mailbox_create("parent")
        async with client.work("parent", parent):
            task = await client.submit("parent", "x")
            async for event in task.events():
                if event.state == "input-required":
                    await task.answer("yes")
            await task.result()
asyncio.run(main())
"""


@pytest.mark.slow
def test_subtask_has_one_span_in_the_broker(start_server: MakeServer, collector: Collector) -> None:
    """The run after the answer submits both subtasks again."""
    server = start_server(embedding="none", server_name="north")
    _run(SUBTASKS, server.url)
    server.stop()
    by_id = {span.span_id: span for span in collector.spans}
    for name in ("send child", "send $agents"):
        stored = collector.find(name, Span.SPAN_KIND_SERVER)
        sent = by_id[stored.parent_span_id]
        assert (sent.name, sent.kind) == (name, Span.SPAN_KIND_PRODUCER)
        assert _attributes(stored)["mq9.task.id"] == _attributes(sent)["mq9.task.id"]
        assert _attributes(stored)["mq9.node.id"] == "north"
