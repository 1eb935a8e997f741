"""The relay of the Python client: an ordinary worker that passes tasks on. See README.md."""

import asyncio
import json
import os
import sys
from typing import Any

import mq9
from tests.support.real_time import pause_for

failed_once: set[str] = set()  # the ids of flaky jobs


def emit(event: str, **fields: Any) -> None:
    sys.stdout.write(json.dumps({"event": event, **fields}) + "\n")
    sys.stdout.flush()


def install_tracing() -> None:
    """The SDK of OpenTelemetry, with an exporter that prints each span."""
    from opentelemetry import trace  # noqa: PLC0415  # without it, the client must not load it
    from opentelemetry.sdk.trace import TracerProvider, export  # noqa: PLC0415

    class Printer(export.SpanExporter):
        def export(self, spans: Any) -> export.SpanExportResult:
            for span in spans:
                emit(
                    "span",
                    name=span.name,
                    kind=span.kind.name,
                    trace_id=f"{span.context.trace_id:032x}",
                    span_id=f"{span.context.span_id:016x}",
                    parent_id=f"{span.parent.span_id:016x}" if span.parent else "",
                    start_ms=span.start_time / 1e6,
                    end_ms=span.end_time / 1e6,
                    is_error=not span.status.is_ok,
                    attributes=dict(span.attributes),
                )
            return export.SpanExportResult.SUCCESS

    provider = TracerProvider()
    provider.add_span_processor(export.SimpleSpanProcessor(Printer()))
    trace.set_tracer_provider(provider)


async def prepare(job: dict[str, Any]) -> str:
    emit("step", name="prepare", id=job["id"])
    if job.get("flaky") and job["id"] not in failed_once:
        failed_once.add(job["id"])
        raise ValueError("the first try fails")
    await pause_for(job.get("step_ms", 0) / 1000)
    emit("step_end", name="prepare", id=job["id"])
    return "x" * int(job.get("padding", 0))


async def finish(job: dict[str, Any]) -> None:
    emit("step", name="finish", id=job["id"])
    emit("step_end", name="finish", id=job["id"])


async def relay(job: dict[str, Any], task: mq9.RunningTask) -> list[str]:
    await task.step("prepare", prepare, job, attempts=2 if job.get("flaky") else None)
    if job.get("sleep_ms"):
        await task.sleep("pause", job["sleep_ms"] / 1000)
    if job.get("signal"):
        await task.wait_for("go")
    if job.get("ask"):
        await task.ask("Go on?", type=str)
    names = [sys.argv[1]]
    if route := job.get("route"):
        names += await task.call(route[0], {**job, "route": route[1:]})
    await task.step("finish", finish, job)
    return names


def on_connection(health: mq9.Health) -> None:
    emit("connection", state=health.state, last_error=health.last_error)


async def main() -> None:
    async with (
        mq9.connect(on_connection=on_connection) as client,
        client.agent(sys.argv[1]) as me,
        me.work(relay),
    ):
        emit("ready")
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    if os.environ.get("MQ9_SPANS"):
        install_tracing()
    asyncio.run(main())
