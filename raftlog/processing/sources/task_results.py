"""Writes the results of the tasks that ``log.process`` has processed."""

from collections.abc import Iterable

from raftlog.client.producer.aio_producer import Producer
from raftlog.errors import Busy, RaftlogError, UnknownTopic
from raftlog.processing.calling.output_check import is_unrelated_to_record
from raftlog.processing.item import Item
from raftlog.processing.source_protocol import RejectedOutput
from raftlog.queues.core import QueueCore
from raftlog.queues.task import Task


async def send_task_results(
    queue: QueueCore, producer: Producer, done: Iterable[tuple[Item[Task], Task]]
) -> RejectedOutput | None:
    """Send the result that the function has set for each item, or the reason for its failure.

    Each item comes with its task in ``queue``. That is the item's own record, unless the item is a retry.
    """
    for item, task in done:
        if not item.is_dead and item.record.result is None:
            continue

        try:
            # An item that has become a dead letter has that as its only output, and its task gets a result
            # that says why.
            if item.is_dead:
                results = [await queue.settler.writer.failure_result_of(task, item.outputs[0])]
            else:
                task.result = item.record.result
                results = await queue.settler.results_of([task])
            for result in results:
                await producer.send(
                    str(result.topic), result.value, result.key, result.headers, result.partition
                )
        except UnknownTopic as error:  # the next attempt recreates the topic
            queue.settler.forget_result_topic()
            raise Busy(f"the queue's result topic was deleted: {error}") from error
        except RaftlogError as error:
            if is_unrelated_to_record(error):
                raise
            return RejectedOutput(item, error)
    return None
