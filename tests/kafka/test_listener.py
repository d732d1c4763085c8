"""The listener imports all modules before its port opens, because a later import would block the broker's
event loop.
"""

import sys
from dataclasses import fields
from typing import Any

from kio.index import load_response_schema

from raftlog.kafka.apis import APIS
from raftlog.kafka.entities import make_entity
from raftlog.kafka.listener import load_schemas


def test_encoding_a_response_imports_no_further_schema() -> None:
    load_schemas()
    before = set(sys.modules)
    for api in APIS.values():
        lowest: Any = load_response_schema(api.key, api.lowest)
        newest: Any = load_response_schema(api.key, api.highest)
        make_entity(lowest, dict.fromkeys(field.name for field in fields(newest)))
    assert set(sys.modules) == before
