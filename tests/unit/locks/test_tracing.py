"""The spans of locks, on the locks of one process, with the exporter that OpenTelemetry has for tests."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import corral
from corral.api.dlm import QUEUE_GRANT, LockInfo, LockWaits
from corral.base.ids import MemberId
from corral.locks.space import LockSpace
from corral.locks.tracing import TracedBackend, configured_tracer

pytest.importorskip("opentelemetry.sdk", reason="needs the package opentelemetry-sdk")

from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

Story = Callable[[LockSpace, Any], Awaitable[None]]


def spans_of(story: Story) -> list[ReadableSpan]:
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    tracer = provider.get_tracer("test")

    async def run() -> None:
        async with corral.local() as cluster:
            space = await cluster.lockspace("orders")
            traced = LockSpace(cluster._world, TracedBackend(space.backend, tracer, space.now))
            await story(traced, tracer)
            await traced.close()

    asyncio.run(run())
    return list(exporter.get_finished_spans())


def named(spans: list[ReadableSpan]) -> list[tuple[str, str, str]]:
    """The subject of each span: its name, the mode and the error."""
    found = [(span.name, span.attributes or {}) for span in spans]
    return [(name, str(its["corral.lock.mode"]), str(its.get("error.type", ""))) for name, its in found]


def test_a_lock_has_a_span_for_its_wait_and_one_while_it_is_held() -> None:
    async def story(space: LockSpace, tracer: Any) -> None:
        with tracer.start_as_current_span("order", attributes={"corral.lock.mode": ""}):
            async with space.lock("invoice-42", corral.EX):
                await asyncio.sleep(0.01)

    wait, hold, order = spans_of(story)
    assert named([wait, hold]) == [("corral.lock.wait", "EX", ""), ("corral.lock.hold", "EX", "")]
    assert wait.attributes is not None
    assert wait.attributes["corral.lockspace"] == "orders"
    assert wait.attributes["corral.lock.name"] == "invoice-42"
    assert hold.end_time - hold.start_time > 5_000_000
    assert order.context is not None
    assert {span.parent.span_id for span in (wait, hold) if span.parent} == {order.context.span_id}


def test_a_conversion_begins_a_new_hold() -> None:
    async def story(space: LockSpace, _tracer: Any) -> None:
        async with space.lock("x", corral.PR) as held:
            await held.convert(corral.EX)

    modes = [("wait", "PR"), ("wait", "EX"), ("hold", "PR"), ("hold", "EX")]
    assert named(spans_of(story)) == [(f"corral.lock.{name}", mode, "") for name, mode in modes]


def test_a_long_wait_names_what_blocks_it() -> None:
    async def story(space: LockSpace, _tracer: Any) -> None:
        async with space.lock("x"):
            with pytest.raises(corral.WouldBlock):
                await space.lock("x", wait=False)
            waiting = asyncio.ensure_future(space.lock("x", corral.PR)._acquire())
            await asyncio.sleep(0.01)
            assert isinstance(space.backend, TracedBackend)
            (handle,) = space.backend._waits
            blocker = LockInfo(MemberId(2, 1, 1), 7, 1, 0, QUEUE_GRANT, corral.EX, -1, 1)
            space.backend.inner.notify(LockWaits(handle, b"x", corral.PR, 5_000_000_000, [blocker]))
            waiting.cancel()
            await asyncio.wait([waiting])

    spans = spans_of(story)
    assert named(spans) == [
        ("corral.lock.wait", "EX", ""),
        ("corral.lock.wait", "EX", "WouldBlock"),
        ("corral.lock.wait", "PR", "cancelled"),
        ("corral.lock.hold", "EX", ""),
    ]
    assert (spans[2].attributes or {})["corral.lock.blocked_by"] == "node 2 client 7 EX"


def test_without_a_configured_tracer_there_is_no_layer() -> None:
    import opentelemetry.trace  # noqa: F401

    assert configured_tracer() is None
