"""Sends the records of ``raftlog produce``, and says which were written if it fails or is interrupted."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import count, islice, repeat
from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.cli.advice import suggest
from raftlog.cli.interrupts import postpone_interrupts
from raftlog.cli.lines import BadLine, Block, Line
from raftlog.cli.produce_input import InputReader
from raftlog.cli.progress import Progress
from raftlog.cli.session import say
from raftlog.errors import DeliveryFailed, InvalidRecord, RaftlogError, RecordTooLarge, UnknownPartition
from raftlog.record.partitioner import murmur2

if TYPE_CHECKING:
    from raftlog.api.log import Log
    from raftlog.client.producer.delivery import BatchDelivery, Delivery
    from raftlog.client.producer.sync_producer import Producer


_KEYS_CHECKED: Final = 1_000
"""How many keys of an import are compared with the partitions that they would choose."""
_BATCH_RECORDS_MIN: Final = 16
"""A block with keys is sent in bulk only if it has this many records for each partition."""

_PRUNE_EVERY: Final = 4096


# Tracks which input lines of `raftlog produce` have been written.


class SentBlock:
    """The deliveries of a block of lines.

    Attributes:
        parts: Each call of ``send_batch``, with the positions of its records in the block.
    """

    def __init__(self, first_number: int) -> None:
        self._first_number = first_number
        self.parts: list[tuple[Sequence[int], BatchDelivery]] = []

    def _is_acknowledged(self) -> bool:
        return all(batch.done and batch.error is None for _, part in self.parts for batch in part._batches)

    def errors(self) -> list[tuple[int, BaseException | None]]:
        """Return the number of each line in order, with its error if it has failed."""
        errors = []
        for positions, part in self.parts:
            unassigned = iter(positions)
            for batch in part._batches:
                errors += [(self._first_number + at, batch.error) for at in islice(unassigned, batch.count)]
        return sorted(errors, key=itemgetter(0))


class SentLines:
    """Keeps the ``Delivery`` of each input line until the line is known to be written to the topic."""

    def __init__(self) -> None:
        self._pending: deque[tuple[int, Delivery | SentBlock]] = deque()
        self._prune_at = _PRUNE_EVERY

    def add(self, number: int, delivery: Delivery | SentBlock) -> None:
        """Record the delivery of the record or block that ends on line ``number``."""
        pending = self._pending
        if number >= self._prune_at:
            self._prune_at = number + _PRUNE_EVERY
            # Each entry is (line number, delivery). It is a plain tuple for speed, because there is one per
            # record.
            while pending and pending[0][1]._is_acknowledged():
                pending.popleft()
        pending.append((number, delivery))

    def _errors(self) -> Iterator[tuple[int, BaseException | None]]:
        for number, delivery in self._pending:
            if isinstance(delivery, SentBlock):
                yield from delivery.errors()
            else:
                yield number, delivery.exception()

    def describe_failures(self) -> str:
        """Return a message that says which input lines were written and which were not.

        Call this only after all deliveries have finished and at least one has failed.
        """
        # Maps each outcome to the runs of consecutive records that have it, as [first line, last line].
        ranges: dict[str, list[list[int]]] = {"not written": [], "perhaps written": []}
        previous = ""
        for number, error in self._errors():
            # An empty outcome means that the record was written, which also ends the current run.
            outcome = ""
            if error is not None:
                is_certain = isinstance(error, RaftlogError) and not error.indeterminate
                outcome = "not written" if is_certain else "perhaps written"
                if outcome != previous:
                    ranges[outcome].append([number, number])
                ranges[outcome][-1][1] = number
            previous = outcome

        parts = []
        for outcome, runs in ranges.items():
            if runs:
                numbers = ", ".join(f"{first}-{last}" if last > first else f"{first}" for first, last in runs)
                parts.append(f"lines {outcome}: {numbers}")
        last_sent, _ = self._pending[-1]
        parts.append(f"all other lines up to {last_sent} were written, and no later one")
        return "; ".join(parts)


class Destination(NamedTuple):
    """Where the records go, and what the options set in all of them."""

    topic: str
    partition: int | None
    keeps_partitions: bool
    """Whether each record goes to the partition that its line names."""
    key: bytes | None
    headers: tuple[tuple[str, bytes], ...]
    timestamp_ms: int | None


class Upload:
    """Sends the records of one input to a topic."""

    def __init__(self, log: Log, producer: Producer, progress: Progress, to: Destination) -> None:
        self.count = 0
        """The number of records that have been passed to the producer."""
        self.empty_count = 0
        """How many of them have an empty value."""
        self._log = log
        self._producer = producer
        self._progress = progress
        self._destination = to
        self._sent = SentLines()
        self._sampled_key_partitions: list[tuple[bytes, int]] = []
        self._was_sending = False
        self._number = 0
        """The line of the record that is being sent."""

    def run(self, reader: InputReader) -> None:
        """Send all records, and wait until they are acknowledged. An error says which ones were written."""
        progress = self._progress
        lines = reader.records()

        try:
            self._send_all(self._single_records(lines, reader))
            if not self.count:
                # Report a mistyped name even if the input is empty.
                self._log.describe_topic(self._destination.topic)
            self._producer.flush()
            # These are keys of imported records that kept their partitions. Check whether this topic would
            # choose the same partitions for them.
            if self._sampled_key_partitions:
                _warn_of_other_partition_count(
                    self._log, self._destination.topic, self._sampled_key_partitions
                )
        except KeyboardInterrupt, SystemExit:
            # ``describe_interruption`` reports whether the signal arrived inside ``send``.
            self._was_sending = progress.is_sending
            progress.is_sending = False
            # Wait without a timeout: the watchdog in ``interrupts`` ends the process if this takes too long.
            self._producer._wait_for_all(None)
            raise
        except DeliveryFailed as error:
            written = self.count - int(error.details.get("count", 0))
            hint = f"{written} of {self.count} records were written; {self._sent.describe_failures()}"
            raise DeliveryFailed(error.message, hint=hint) from error
        except RaftlogError as error:
            # Blame the current input line if the record itself was rejected, or if ``send`` has failed after
            # earlier records were sent. The user then needs to know where to resume.
            is_bad_line = isinstance(error, InvalidRecord | RecordTooLarge | UnknownPartition)
            if not (is_bad_line or (self.count and progress.is_sending)):
                raise
            # Clear the flag before ``finally`` does, because ``_line_error`` flushes the producer. That may
            # block, and must not be reported as a blocked ``send``.
            progress.is_sending = False
            raise self._line_error(BadLine if is_bad_line else type(error), error, self._number) from error
        finally:
            progress.is_sending = False

    def _single_records(self, records: Iterable[Line | Block], reader: InputReader) -> Iterator[Line]:
        """Send the blocks that can be sent in bulk, and yield all other records."""
        for record in records:
            if not isinstance(record, Block):
                self._number = reader.number
                yield record
            elif not self._send_block(record):
                lines = map(Line, record.keys or repeat(None), record.values, strict=False)
                for self._number, line in zip(count(record.first_number), lines):
                    yield line

    def _send_block(self, block: Block) -> bool:
        """Pass a whole block to the producer, or send nothing and return False.

        A block with a record that might be rejected is left to ``send``, which shows the line to blame.
        """
        # Imported here, because importing the client would slow down the start of every command.
        from raftlog.client.producer.accumulator import RECORD_OVERHEAD
        from raftlog.record.rows import positions_by_partition

        core = self._producer._core
        destination = self._destination
        values = block.values
        keys = block.keys if destination.key is None else [destination.key] * len(values)
        longest = max(map(len, values)) + max(map(len, keys or ()), default=0)
        size = sum(map(len, values)) + sum(map(len, keys or ())) + RECORD_OVERHEAD * len(values)

        # Wait for room first, because buffering the block cannot be interrupted. Flushing also raises the
        # error of an earlier record that has failed.
        if core.sender.failed.has_unreported() or not core.accumulator.has_room(size):
            self._producer.flush()
        route = core.route(destination.topic)
        if route is None or size > core.config.buffer_bytes or not core.fits(destination.topic, longest):
            return False
        if keys is None and route.needs_keys:
            return False

        groups: Iterable[tuple[int | None, Sequence[int]]] = [(destination.partition, range(len(values)))]
        if keys is not None and destination.partition is None:
            partition_count = len(route.topic.partitions)
            if len(values) < _BATCH_RECORDS_MIN * partition_count:
                return False
            groups = positions_by_partition(keys, route.partitioner, partition_count).items()

        # After an interruption, the user resumes behind the lines that were sent, so those must have no gaps.
        with postpone_interrupts():
            self._send_groups(Block(values, keys, block.first_number), groups)
        return True

    def _send_groups(self, block: Block, groups: Iterable[tuple[int | None, Sequence[int]]]) -> None:
        """Send a block. Each group has a partition, and the positions of its records in the block."""
        progress = self._progress
        destination = self._destination
        sent = SentBlock(block.first_number)
        self._number = block.first_number

        progress.is_sending = True
        for partition, positions in groups:
            values = block.values
            keys = block.keys
            if len(positions) < len(values):
                values = [values[at] for at in positions]
                keys = keys and [keys[at] for at in positions]
            delivery = progress.latest = self._producer.send_batch(
                destination.topic, values, keys, partition, destination.timestamp_ms
            )
            sent.parts.append((positions, delivery))
            self.count += len(values)
        progress.is_sending = False

        self._sent.add(block.first_number + len(block.values) - 1, sent)
        self.empty_count += block.values.count(b"")

    def _send_all(self, lines: Iterable[Line]) -> None:
        """Pass each record to the producer, without waiting for acknowledgements.

        A key, partition or timestamp from the command's options overrides that of the line.
        """
        producer = self._producer
        progress = self._progress
        destination = self._destination
        fixed_ms = destination.timestamp_ms
        has_failures = producer._core.sender.failed.has_unreported

        for line in lines:
            # If an earlier record has failed, flush now, which raises that record's error. Waiting for the
            # final flush is not enough, because input from a pipe may never end.
            if has_failures():
                producer.flush()

            line_partition = line.partition if destination.keeps_partitions else None
            # ``send`` blocks while the producer's buffer is full. The flag lets the progress report and the
            # handling of Ctrl-C tell that it is in progress.
            progress.is_sending = True
            delivery = progress.latest = producer.send(
                destination.topic,
                line.value,
                key=line.key if destination.key is None else destination.key,
                headers=line.headers or destination.headers,
                partition=destination.partition if line_partition is None else line_partition,
                timestamp_ms=line.timestamp_ms if fixed_ms is None else fixed_ms,
            )
            self.count += 1
            self._sent.add(self._number, delivery)
            progress.is_sending = False

            self.empty_count += line.value == b""
            # Keep a sample of keys with their given partitions, to warn later if the topic partitions
            # differently.
            if line.key and line_partition is not None and len(self._sampled_key_partitions) < _KEYS_CHECKED:
                self._sampled_key_partitions.append((line.key, line_partition))

    def _line_error(self, kind: type[RaftlogError], error: RaftlogError, number: int) -> RaftlogError:
        """Flush the producer, and return the error for a rejected input line, with a hint that says how many
        records were written before it.
        """
        written = self.count
        failures = ""
        hint = error.hint
        if self._destination.keeps_partitions and isinstance(error, UnknownPartition):
            hint = _too_few_partitions_hint(self._destination.topic, "N")

        try:
            self._producer.flush()
        except DeliveryFailed as failed:
            written -= int(failed.details.get("count", 0))
        if written < self.count:
            failures = f"; {self._sent.describe_failures()}"

        message = error.message if isinstance(error, BadLine) else f"line {number}: {error.message}"
        before = f"{written} record{' was' if written == 1 else 's were'} written before it{failures}"
        return kind(message, hint=f"{hint}; {before}" if hint else before)

    def describe_interruption(self) -> str:
        """Return the message that tells the user which records were written before an interruption."""
        missing = min(self._producer._count_unacknowledged(), self.count)
        acknowledged = self.count - missing
        text = f"{acknowledged} record{'' if acknowledged == 1 else 's'} acknowledged"
        if missing:
            text += f", and {missing} unacknowledged, which may or may not have been written"
        if self._was_sending:
            text += "; the next one was being sent"
        return f"{text}; the rest of the input was not sent"


def check_partitions(log: Log, topic: str, needed: int) -> None:
    """Check that the topic has at least ``needed`` partitions, before any record is sent.

    Raises:
        UnknownPartition: The topic has too few partitions.
    """
    if needed <= 1:
        return
    available = len(log.describe_topic(topic).partitions)
    if available < needed:
        raise UnknownPartition(
            f"the records refer to partitions up to {needed - 1}, but topic {topic!r} has only {available}: "
            "nothing was written",
            hint=_too_few_partitions_hint(topic, str(needed)),
        )


def _warn_of_other_partition_count(log: Log, topic: str, placed_keys: list[tuple[bytes, int]]) -> None:
    """Warn if imported records were partitioned by key for a topic with fewer partitions."""
    # Kafka's default partitioner clears the sign bit of the hash in the same way.
    hashes = [(murmur2(key) & 0x7FFFFFFF, partition) for key, partition in placed_keys]

    def fits(count: int) -> bool:
        return all(key_hash % count == partition for key_hash, partition in hashes)

    available = len(log.describe_topic(topic).partitions)
    if not fits(available) and any(map(fits, range(1, available))):
        say(
            f"warning: the records kept their partitions, but topic {topic!r} has more partitions than their "
            "source, so new records with the same keys will go to other partitions: recreate the topic, and "
            "import them with --by-key"
        )


def _too_few_partitions_hint(topic: str, count: str) -> str:
    alter = suggest("raftlog topics alter", topic, partitions=count)
    return f"pass --by-key to partition by key instead, or add partitions with {alter}"
