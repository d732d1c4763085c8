"""Runs functions that take and return columns, in virtual time."""

import json
from datetime import datetime

from pydantic import BaseModel

from tests.client.transaction_kit import OTHER, TOPIC
from tests.processing.workers.workers_kit import GROUP, ProcessWorld

DEAD = f"{TOPIC}.dead"
FORMATS = ["numpy", "pandas", "pyarrow"]


class Text(BaseModel):
    text: str
    likes: int | None = None
    at: datetime | None = None


class ColumnWorld(ProcessWorld):
    def send(self, values):
        """Write the values to one partition, each with its position as the key and with a header."""

        async def send():
            async with self.log() as log, log.producer() as producer:
                for at, value in enumerate(values):
                    raw = json.dumps(value).encode() if isinstance(value, dict) else value
                    headers = {"trace": b"%d" % at} if at % 2 else ()
                    await producer.send(TOPIC, raw, key=b"%d" % at, partition=0, headers=headers)

        self.run(send())

    def call(self, function, source=TOPIC, sink=OTHER, **given):
        settings = {"batch_size": 8, "batch_format": "numpy", "schema": Text} | given

        async def work():
            async with self.log() as log:
                return await log.process(source, sink, GROUP, function, until="end", **settings).wait()

        return self.run(work())

    def results(self):
        return {int(each.key): each.value and json.loads(each.value) for each in self.records(OTHER)}

    def rows(self):
        """Return the rows under each key, in their order."""
        found = {}
        for each in self.records(OTHER):
            found.setdefault(int(each.key), []).append(json.loads(each.value))
        return found
