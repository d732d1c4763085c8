"""Checks that the API which docs/kafka/migrate.md compares with Kafka's exists."""

import re
from pathlib import Path

import raftlog
from raftlog import Consumer, Log, Producer, Transaction

TEXT = (Path(__file__).parents[2] / "docs/kafka/migrate.md").read_text()


def test_documented_api_exists() -> None:
    handles = {"log": Log, "producer": Producer, "consumer": Consumer, "txn": Transaction, "raftlog": raftlog}
    section = TEXT.split("\n## The API side by side\n")[1].split("\n## ")[0]
    ours = " ".join(line.split(" | ")[1] for line in section.splitlines() if line.startswith("| "))
    shown = set(re.findall(rf"`({'|'.join(handles)})\.([a-z_]+)", ours))
    assert len(shown) >= 20
    for handle, name in shown:
        assert hasattr(handles[handle], name), f"{handle}.{name}"
