"""Sends an image inside a JSON record. An image that is a record's whole value needs neither Base64 nor a
schema.
"""

import base64
from typing import Any

import pydantic

import raftlog


class Photo(pydantic.BaseModel):
    image: pydantic.Base64Bytes  # With `bytes`, the function would receive the Base64 text.


def measure(batch: dict[str, Any]) -> dict[str, Any]:
    return {"bytes": [len(image) for image in batch["image"]]}


log = raftlog.start()
for topic in ("photos", "photo-sizes"):
    log.create_topic(topic, exist_ok=True)
with log.producer() as producer:
    producer.send("photos", Photo(image=base64.b64encode(b"\x89PNG")))

log.process(
    "photos", "photo-sizes", "measure", measure, until="end", schema=Photo, batch_format="numpy", batch_size=8
).wait()
with log.consumer("photo-sizes") as consumer:
    print(next(iter(consumer)).json())
