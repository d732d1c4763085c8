"""Writes each record to a database exactly once, by storing its offset in the same transaction.

Any database with transactions works, and any number of consumers can share the work. The consumer raises an
error if a stored offset no longer exists, for example because retention has deleted that record.
"""

import sqlite3
from collections.abc import Iterable

import raftlog

TABLES = """
    create table if not exists bills (customer, value);
    create table if not exists positions (topic, partition, next, primary key (topic, partition));
"""
ADVANCE = """
    insert into positions values (?, ?, ?) on conflict (topic, partition)
    do update set next = excluded.next where positions.next < excluded.next
"""


def store(database: sqlite3.Connection, record: raftlog.Record) -> None:
    with database:  # one transaction
        # No row changes if another consumer has taken over the partition, and has stored this record.
        if database.execute(ADVANCE, (record.topic, record.partition, record.offset + 1)).rowcount:
            database.execute("insert into bills values (?, ?)", (record.key, record.value))


def copy_payments(log: raftlog.Log, database: sqlite3.Connection) -> None:
    def seek_to_stored_offsets(partitions: Iterable[raftlog.TopicPartition]) -> None:
        for partition in partitions:
            query = "select next from positions where topic = ? and partition = ?"
            if row := database.execute(query, tuple(partition)).fetchone():
                consumer.seek(partition, row[0])
            else:
                consumer.seek_to_beginning(partition)

    database.executescript(TABLES)
    # The group's own offsets serve only to show its lag.
    consumer = log.consumer("payments", group="ledger", on_assigned=seek_to_stored_offsets, auto_commit=True)
    with consumer:
        for record in consumer.records(until="end"):
            store(database, record)


if __name__ == "__main__":
    copy_payments(raftlog.connect(), sqlite3.connect("ledger.db"))
