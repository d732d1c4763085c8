"""Decodes Produce requests of all supported versions.

All other requests are decoded by the ``kio`` library. For a Produce request with small batches, creating
kio's objects and checking the lengths beforehand would cost more than validating and appending the batches. A
request has this layout::

    transactional id | acks | timeout | topics: [ name or id | partitions: [ index | records ] ]

Flexible versions encode the lengths differently, and end each structure with tagged fields (see
:mod:`raftlog.kafka.encoding`). Produce defines no tagged fields, so all of them are skipped.
"""

import struct
from typing import Final
from uuid import UUID

import msgspec

from raftlog.errors import ProtocolError, RaftlogError
from raftlog.kafka.lengths import ELEMENTS_MAX, UnknownTags, raise_too_many_elements, read_length, skip_tags
from raftlog.net.rpc_records import Produced
from raftlog.record.frame import Buffer

FLEXIBLE_VERSION: Final = 9
_HAS_TOPIC_IDS: Final = 13
_ID_BYTES: Final = 16
_read_int16: Final = struct.Struct(">h").unpack_from
_read_int32: Final = struct.Struct(">i").unpack_from
_read_two_int32: Final = struct.Struct(">ii").unpack_from
_read_acks_and_timeout: Final = struct.Struct(">hi").unpack_from


class ProduceTopic(msgspec.Struct):
    """A topic in a Produce request.

    Attributes:
        key: the topic's name, or its id in newer versions.
        head: the encoded key and number of partitions, which the response repeats.
        batch_count: the number of partitions.
        denial: the reason why the client may not write to the topic, if one has been found.
    """

    key: str | bytes
    head: bytes
    batch_count: int
    denial: RaftlogError | None = None

    # The properties below have the same names as the fields of a topic in a request that the ``kio`` library
    # has decoded. Helper functions that were written for kio's objects therefore also accept this class.

    @property
    def name(self) -> str | None:
        return self.key if isinstance(self.key, str) else None

    @property
    def topic_id(self) -> UUID | None:
        return UUID(bytes=self.key) if isinstance(self.key, bytes) and any(self.key) else None


class ProduceBatch(msgspec.Struct):
    """The batch for one partition in a Produce request, together with the state of its processing.

    Attributes:
        records: the batch as the client sent it.
        rejection: the reason why the batch must not be appended, if one is known.
        checked: the batch as it will be appended, or None until its records have been validated.
        has_keys: whether the validation required a key in every record.
        outcome: the result or the error, or None while it is unknown.
    """

    topic: ProduceTopic
    partition: int
    records: bytes
    rejection: RaftlogError | None = None
    checked: Buffer | None = None
    has_keys: bool = False
    uses_log_append_time: bool = False
    outcome: Produced | RaftlogError | None = None


class ProduceRequest(msgspec.Struct):
    """A decoded Produce request.

    Attributes:
        head: the encoded number of topics, which the response repeats.
        batches: the batches of all topics, in order.
    """

    version: int
    transactional_id: str | None
    acks: int
    timeout_ms: int
    head: bytes
    topics: list[ProduceTopic]
    batches: list[ProduceBatch]


def decode_produce(version: int, body: memoryview) -> ProduceRequest:
    """Decode the bytes after the request's header. Trailing bytes are ignored.

    Raises:
        ProtocolError: the bytes are not a valid request of this version, or it has too many elements.
    """
    # For speed, this function omits most bounds checks, and decodes one-byte lengths inline. A truncated
    # request is still detected: a slice beyond the end is merely too short, but then a later read fails, or
    # the final check of the position does.
    #
    # A flexible length is a varint that holds the length plus one. If the first byte gives more than 126, the
    # varint has further bytes, and ``read_length`` reads it again. The function is not divided, because a
    # call for each field would slow down every Produce request.
    is_flexible = version >= FLEXIBLE_VERSION
    topics: list[ProduceTopic] = []
    batches: list[ProduceBatch] = []
    tags: UnknownTags = []

    try:
        # Read the transactional id, the acks and the timeout.
        size, at = (body[0] - 1, 1) if is_flexible else (_read_int16(body, 0)[0], 2)
        if size > 126 and is_flexible:
            size, at = read_length(body, 0)
        transactional_id = None
        if size != -1:
            if size < 0:
                raise IndexError
            transactional_id = str(body[at : at + size], "utf-8")
            at += size
        acks, timeout_ms = _read_acks_and_timeout(body, at)

        # Step over the acks (2 bytes) and the timeout (4 bytes), and read the number of topics.
        begin = at = at + 6
        count, at = (body[at] - 1, at + 1) if is_flexible else (_read_int32(body, at)[0], at + 4)
        if count > 126 and is_flexible:
            count, at = read_length(body, begin)
        if count < 0:
            raise _null_error("topic_data", count)
        # The response repeats the encoded number of topics, and each topic's encoded key and number of
        # partitions. Keep those bytes (``head`` here and in ProduceTopic), so that they need not be encoded
        # again.
        head = body[begin:at].tobytes()
        elements = count

        for _ in range(count):
            # Read the topic's name or id, and its number of partitions.
            begin = at
            key: str | bytes
            if version >= _HAS_TOPIC_IDS:
                at += _ID_BYTES
                key = body[begin:at].tobytes()
            else:
                size, at = (body[at] - 1, at + 1) if is_flexible else (_read_int16(body, at)[0], at + 2)
                if size > 126 and is_flexible:
                    size, at = read_length(body, begin)
                if size < 0:
                    raise _null_error("name", size)
                key = str(body[at : at + size], "utf-8")
                at += size

            # From here on, ``count`` is this topic's number of partitions. The outer loop is not affected,
            # because its ``range`` has already been evaluated.
            count, at = (body[at] - 1, at + 1) if is_flexible else (_read_int32(body, at)[0], at + 4)
            if count > 126 and is_flexible:
                count, at = read_length(body, at - 1)
            if count < 0:
                raise _null_error("partition_data", count)
            elements += count
            if elements > ELEMENTS_MAX:
                raise_too_many_elements()
            topic = ProduceTopic(key, body[begin:at].tobytes(), count)
            topics.append(topic)

            for _ in range(count):
                # Read the partition's index and its batch.
                if is_flexible:
                    partition = _read_int32(body, at)[0]
                    size, at = read_length(body, at + 4)
                else:
                    partition, size = _read_two_int32(body, at)
                    at += 8
                if size < -1:
                    raise IndexError
                # A size of -1 means null, which is treated like an empty batch.
                end = at + size if size > 0 else at
                batches.append(ProduceBatch(topic, partition, body[at:end].tobytes()))
                at = end
                # In flexible versions, each partition, each topic and the request end with tagged fields. A
                # zero byte means that there are none. ``{}`` is the table of known tags: it is empty, so
                # every field is skipped and noted in ``tags`` as unknown.
                if is_flexible:
                    at = skip_tags({}, body, at, len(body), tags) if body[at] else at + 1
            if is_flexible:
                at = skip_tags({}, body, at, len(body), tags) if body[at] else at + 1

        if is_flexible:
            at = skip_tags({}, body, at, len(body), tags) if body[at] else at + 1
        if at > len(body):
            raise IndexError
    except IndexError, struct.error:
        raise ProtocolError(
            "cannot parse the request: a length is invalid, or the request is truncated"
        ) from None
    except UnicodeDecodeError as error:
        raise ProtocolError(f"a name in a produce request is not valid UTF-8: {error}") from None
    return ProduceRequest(version, transactional_id, acks, timeout_ms, head, topics, batches)


def _null_error(field: str, length: int) -> Exception:
    """Return the error for a negative length in a field that must not be null."""
    return ProtocolError(f"{field} must not be null in a produce request") if length == -1 else IndexError()
