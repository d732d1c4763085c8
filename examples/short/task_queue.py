"""Puts jobs into a queue, lets two Ray tasks do them, and collects the results."""

import ray

import raftlog


@ray.remote
def work(log: raftlog.Log, jobs: int) -> None:
    """Do this many jobs. A worker that runs forever would write ``for task in queue`` instead."""
    with log.queue("shouts") as queue:
        for _ in range(jobs):
            for task in queue.take(1, timeout=60.0):
                with task:  # finishes the task, or schedules a retry if the block raises
                    task.result = task.value.upper()


log = raftlog.start()
log.create_topic("shouts", exist_ok=True)

with log.queue("shouts") as queue:
    task_ids = [queue.put(word) for word in ("north", "east", "south", "west")]
    ray.get([work.remote(log, 2) for _ in range(2)])
    print([queue.result(task_id) for task_id in task_ids])
