"""Tests ``raftlog consume`` on a batch with a wrong record count. The command prints the records before the
batch, and explains how to continue after it.
"""

import asyncio
import io
import re
import shlex
from collections.abc import Callable
from typing import Any

import pytest
from crc32c import crc32c
from waiting import PATIENCE_S

from raftlog.cli import consume
from raftlog.cli.format import template
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.net.network import real_runtime
from raftlog.net.rpc_records import ProducePartition, ProduceRequest
from raftlog.record.batch import ATTRIBUTES_AT
from raftlog.record.codec import encode_batch
from raftlog.record.types import Record
from raftlog.testing.local_cluster import LocalCluster

Run = Callable[..., Any]


async def send_malformed(cluster: LocalCluster, topic: str) -> None:
    """Send a batch of three records whose header says two.

    The broker accepts the batch because ``counted=True`` tells it that the client has verified the count.
    """
    batch = bytearray(encode_batch([b"x", b"y", b"z"], None, 0))
    batch[23:27], batch[57:61] = (1).to_bytes(4, "big"), (2).to_bytes(4, "big")
    batch[17:21] = crc32c(memoryview(batch)[ATTRIBUTES_AT:]).to_bytes(4, "big")
    client = ClusterClient(real_runtime(), cluster.bootstrap, "test")
    try:
        view = await client.partition(topic, 0, timeout=PATIENCE_S)
        request = ProduceRequest([ProducePartition(view.topic_id, 0)], counted=True)
        await client.call_leader(view, request, (bytes(batch),), timeout=PATIENCE_S)
    finally:
        await client.close()


@pytest.fixture(scope="module")
def topic(cluster: LocalCluster) -> str:
    """A topic with two malformed batches, at offsets 2 to 3 and 5 to 6."""
    cluster.log.create_topic("unreadable")
    with cluster.log.producer() as producer:
        producer.send_batch("unreadable", [b"0", b"1"]).result(PATIENCE_S)
        for value in (b"4", b"7"):
            asyncio.run(send_malformed(cluster, "unreadable"))
            producer.send("unreadable", value).result(PATIENCE_S)
    return "unreadable"


@pytest.mark.quick_cases("options2")
@pytest.mark.parametrize("options", [(), ("--follow",), ("--from", "-8")])
def test_records_before_a_bad_batch_are_printed_with_a_command_to_continue(
    run: Run, topic: str, options: tuple[str, ...]
) -> None:
    result = run("consume", topic, *options)
    assert (result.exit_code, result.stdout) == (1, "0\n1\n")
    assert "the 2 records from offset 2 on cannot be read" in result.stderr
    (command,) = re.findall("`raftlog (.*?)`", result.stderr)
    assert run(*shlex.split(command)).stdout == "4\n"
    assert "--skip-unreadable" in result.stderr
    assert "consumer.seek" not in result.stderr


def test_count_that_is_reached_before_a_bad_batch_succeeds(run: Run, topic: str) -> None:
    result = run("consume", topic, "-n", "2")
    assert (result.exit_code, result.stdout, result.stderr) == (0, "0\n1\n", "")


@pytest.mark.parametrize("options", [(), ("--follow", "-n", "4")])
def test_skip_unreadable_prints_all_readable_records(run: Run, topic: str, options: tuple[str, ...]) -> None:
    result = run("consume", topic, "--skip-unreadable", *options)
    assert (result.exit_code, result.stdout) == (0, "0\n1\n4\n7\n")
    assert re.findall(r"^skipped: .* from offset (\d)", result.stderr, re.M) == ["2", "5"]


@pytest.mark.parametrize(
    ("is_terminal", "shown"), [(True, b"\\u001b[2J\\xff\ta\n"), (False, b"\x1b[2J\xff\ta\n")]
)
def test_control_characters_in_records_are_escaped_on_a_terminal(
    monkeypatch: pytest.MonkeyPatch, is_terminal: bool, shown: bytes
) -> None:
    class Out(io.TextIOWrapper):
        def isatty(self) -> bool:
            return is_terminal

    out = Out(written := io.BytesIO())
    monkeypatch.setattr(consume, "stdout", lambda: out)
    printed = consume.Output(template("%v"), None)
    printed.print([Record("t", 0, 0, 0, None, b"\x1b[2J\xff\ta", ())])
    assert written.getvalue() == shown
    assert printed.has_written_last
