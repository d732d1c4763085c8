"""Helpers that test_groups.py shares with other tests."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from raftlog.kafka.apis import APIS
from raftlog.kafka.entities import API_KEYS
from tests.kafka.kafka_kit import Client

TIMEOUT = timedelta(seconds=10)


def versions(name: str, lowest: int = 0) -> range:
    api = APIS[API_KEYS[name]]
    return range(max(lowest, api.lowest), api.highest + 1)


def join_values(group: str, member_id: str = "", **options: Any) -> dict[str, Any]:
    protocols = [{"name": "range", "metadata": b"mine"}]
    values = {"session_timeout": TIMEOUT, "rebalance_timeout": TIMEOUT, "protocol_type": "consumer"}
    return {"group_id": group, "member_id": member_id, "protocols": protocols, **values, **options}


def join(client: Client, group: str, version: int = 9, **options: Any) -> Any:
    """Join a group as its only member. From version 4 on, a first request is needed to get a member id."""
    answer = client.ask("join_group", version, **join_values(group, **options))
    if answer.error_code.name == "member_id_required":
        answer = client.ask("join_group", version, **join_values(group, answer.member_id, **options))
    assert not answer.error_code
    return answer
