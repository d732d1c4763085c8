"""The manual's recipe for Ray Train resumes at the right record after a worker dies."""

from __future__ import annotations

import os
import pickle
from pathlib import Path
from typing import Any

import pytest

import raftlog
from tools import manual


def test_training_sees_every_record_once_although_a_worker_dies(log: raftlog.Log, tmp_path: Path) -> None:
    train = pytest.importorskip("ray.train")
    trainers = pytest.importorskip("ray.train.v2.api.data_parallel_trainer")
    names = manual.recipe("resume_training")
    log.create_topic("samples", partitions=2)
    with log.producer() as producer:
        for number in range(400):
            producer.send("samples", b"%d" % number, partition=number % 2)
    died = tmp_path / "died"

    def learn(model: list[int], records: list[Any]) -> list[int]:
        if len(model) == 200 and not died.exists():
            died.touch()
            os._exit(1)
        return model + [int(each.value) for each in records]

    result = trainers.DataParallelTrainer(
        names["train"],
        train_loop_config={"log": log, "model": [], "partitions": 2, "steps": 4, "learn": learn},
        scaling_config=train.ScalingConfig(num_workers=1),
        run_config=train.RunConfig(storage_path=str(tmp_path), failure_config=train.FailureConfig(1)),
    ).fit()
    _, model, _ = pickle.loads(Path(result.checkpoint.path, "worker-0.pickle").read_bytes())
    assert died.exists()
    assert sorted(model) == [*range(400)]
