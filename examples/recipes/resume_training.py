"""A function for Ray Train that stores its offsets in the checkpoint, so a restart neither skips nor repeats
samples.

Pass `train` to a trainer with `FailureConfig(max_failures=3)`. Its `train_loop_config` needs the `log`, the
initial `model`, the number of `partitions` of the topic "samples", the number of `steps`, and a function
`learn(model, records)` that returns the new model. The steps are fixed, because all workers must report
equally often. Do not change the number of workers between restarts, because it decides which partitions each
one reads.
"""

import itertools
import pickle
import tempfile
from pathlib import Path
from typing import Any

import ray.train


def train(config: dict[str, Any]) -> None:
    context = ray.train.get_context()
    rank, world_size = context.get_world_rank(), context.get_world_size()
    name = f"worker-{rank}.pickle"
    step, model, offsets = 0, config["model"], dict[tuple[str, int], int]()
    if checkpoint := ray.train.get_checkpoint():
        with checkpoint.as_directory() as folder:
            step, model, offsets = pickle.loads(Path(folder, name).read_bytes())

    mine = [("samples", index) for index in range(rank, config["partitions"], world_size)]
    with config["log"].consumer(assign=mine) as consumer:
        for partition, offset in offsets.items():
            consumer.seek(partition, offset)
        records = iter(consumer)
        while step < config["steps"]:
            model = config["learn"](model, list(itertools.islice(records, 100)))
            step += 1
            offsets = {partition: consumer.position(partition) for partition in mine}
            with tempfile.TemporaryDirectory() as folder:
                Path(folder, name).write_bytes(pickle.dumps((step, model, offsets)))
                ray.train.report({"step": step}, ray.train.Checkpoint.from_directory(folder))
