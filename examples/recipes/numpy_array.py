"""Sends a NumPy array as one record, with its dtype and shape. `send_batch` would send each row
separately.
"""

import io

import numpy as np

import raftlog


def array_to_bytes(array: np.ndarray) -> bytes:
    buffer = io.BytesIO()
    np.save(buffer, array, allow_pickle=False)
    return buffer.getvalue()


log = raftlog.start()
log.create_topic("frames", exist_ok=True)
with log.producer(value_serializer=array_to_bytes) as producer:
    producer.send("frames", np.ones((2, 3), dtype=np.float32))

with log.consumer("frames", value_deserializer=lambda data: np.load(io.BytesIO(data))) as consumer:
    array = next(iter(consumer)).value
    print(array.dtype, array.shape)
