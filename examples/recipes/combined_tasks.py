"""Combines the tasks of queues, like Celery's groups, chains and chords."""

import raftlog


def run_chain(log: raftlog.Log, videos: raftlog.Queue[bytes]) -> None:
    """Finish each task, and put the tasks that follow from it, in one transaction."""
    with log.producer(transactional_id="render-1") as producer:  # one id for each worker
        for task in videos.take(10):
            # `task` must come first. Its block catches the exception of a failed attempt, so a transaction
            # around it would commit that attempt's results.
            with task, producer.transaction() as txn:
                txn.send_batch("thumbnails", [task.value + b".small", task.value + b".large"])
                txn.finish(task)


def run_chord(log: raftlog.Log) -> None:
    """Put a group of tasks, and a final one when they have finished. A restart adds no task twice."""
    videos, albums = log.queue("videos"), log.queue("albums")
    with log.run("album-7") as run:
        names = ["cat.mp4", "dog.mp4"]
        ids = run.step("group", lambda: [videos.put(name, id=f"album-7/{name}") for name in names])
        thumbnails = [videos.result(each) for each in ids]  # raises TaskFailed if one has failed
        run.step("callback", albums.put, b",".join(thumbnails), id="album-7")
