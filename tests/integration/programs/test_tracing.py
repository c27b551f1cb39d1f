"""A program that has configured OpenTelemetry gets the spans of its locks and files, without a change of its code."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.localdisk import cluster_with_disk

PROGRAM = """
import asyncio, json, sys
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
import corral

exporter = InMemorySpanExporter()
trace.set_tracer_provider(TracerProvider())
trace.get_tracer_provider().add_span_processor(SimpleSpanProcessor(exporter))

async def main():
    async with corral.connect() as cluster:
        space = await cluster.lockspace("orders")
        async with space.lock("invoice-42"):
            pass
    async with corral.open_filesystem(sys.argv[1]) as files, files.open("report", "w") as file:
        await file.write("12 orders")
        await file.fsync()

asyncio.run(main())
print(json.dumps([(span.name, dict(span.attributes)) for span in exporter.get_finished_spans()]))
"""


def test_a_program_with_a_tracer_gets_spans(tmp_path: Path) -> None:
    pytest.importorskip("opentelemetry.sdk", reason="needs the package opentelemetry-sdk")
    with cluster_with_disk(tmp_path) as layout:
        environment = dict(os.environ, CORRAL_SOCKET=str(layout.node(1).socket))
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM, layout.disk],
            capture_output=True, text=True, env=environment, timeout=120, check=False,
        )  # fmt: skip
    assert done.returncode == 0, done.stderr
    wait, hold, write, fsync = json.loads(done.stdout)
    lock = {"corral.lockspace": "orders", "corral.lock.name": "invoice-42", "corral.lock.mode": "EX"}
    assert wait[0] == "corral.lock.wait"
    assert lock.items() <= wait[1].items()
    assert wait[1]["corral.lock.waited"] > 0
    assert hold[0] == "corral.lock.hold"
    assert lock.items() <= hold[1].items()
    assert write == ["corral.file.write", {"file.path": "report", "corral.file.bytes": 9}]
    assert fsync == ["corral.file.fsync", {"file.path": "report"}]
