"""A deployed program that runs a model on a pool of one worker. The model doubles each reading."""

from __future__ import annotations

import json

import raftlog


class Model:
    def __init__(self) -> None:
        self.weight = 2

    def __call__(self, records: list[raftlog.Record]) -> list[bytes]:
        numbers = [int(record.value) for record in records]
        return [json.dumps({"second": each, "score": self.weight * each}).encode() for each in numbers]


raftlog.connect().process("readings", "scores", "model", Model, batch_size=8, workers=(1, 2)).wait()
