"""Defines ``Registry``, with which a program specifies the schema registry to use."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import msgspec

from raftlog.errors import ConfigError
from raftlog.schemas.registry_client import ID_BYTES, Connection, UnknownSchema, key_of
from raftlog.util.visible import redact_address

if TYPE_CHECKING:
    from google.protobuf.message import Message
else:
    # Define the name without importing protobuf, which is optional, because ``typing.get_type_hints`` needs
    # it.
    Message = Any


@dataclass(frozen=True)
class Registry:
    """A schema registry, for use as ``schema=`` in :func:`raftlog.read_topic` and related functions,
    or as the ``value_deserializer`` of a consumer or of ``log.process``. It can be passed to Ray actors.

    The values may be Avro, JSON or Protobuf. The columns are the fields of the subject's latest schema, and
    values written with earlier schemas are converted to it.

    The schema is requested for each Dataset and each batch of a stream, for the first of the topics. If the
    registry does not respond, the read raises ConnectionLost.

    - Avro values are converted by Avro's rules for schema resolution, including defaults and aliases. A value
      does not fit if its record type has another name than in the latest schema.
    - Of a JSON Schema, the columns use the fields' types, ``required``, and the formats ``date-time`` and
      ``date``. The other keywords are validated in writes, but not in reads. A recursive field, or one that
      allows several types, becomes JSON text. The properties of alternatives are optional columns.
    - With ``message``, the Protobuf values that you write begin with the registry's schema id.

    **What a column keeps.** With any schema, a value that is read and written again is equal for the format's
    own library, or is rejected with an error that names the field. The exceptions are undeclared fields,
    digits below a microsecond or beyond a double's precision, the branch of an Avro union of numbers, the
    offset of a JSON ``date-time``, and the difference between a null and an absent property. A read rejects
    values that its column cannot hold, such as a leap second or a Protobuf extension. raftlog neither
    encrypts nor decrypts the fields of Confluent's ``ENCRYPT`` rules.

    **Avro.** A union of several types other than numbers is a column of JSON text, which has the key "-type"
    where the branch would otherwise be ambiguous. A recursive type is supported only within such a union.

    **Protobuf.** An enum is a column of names, and a message that is nested in its own type stays serialized.
    A value names its message by the position in the ``.proto`` file, so add new messages at the end. Files
    with ``edition =`` are not supported.

    Args:
        url: The registry's URL, such as ``http://user:password@registry:8081``. Separate several URLs with
            commas. In a password, write ``%2F``, ``%3F``, ``%23`` and ``%2C`` for ``/``, ``?``, ``#`` and a
            comma. Error messages do not show the credentials.
        subject: The registry subject. The default is the topic's name followed by ``-value`` or ``-key``.
            Outside the default schema context, pass the full name, such as ``:.eu:purchases-value``.
        message: For Protobuf, the generated message class.
        settings: Further settings for confluent-kafka's ``SchemaRegistryClient``, such as
            ``ssl.ca.location``, or the credentials as ``basic.auth.user.info``.
    """

    url: str
    subject: str | None = None
    message: type[Message] | None = None
    settings: tuple[tuple[str, Any], ...] | Mapping[str, Any] = ()

    def __repr__(self) -> str:
        return f"Registry({redact_address(self.url)!r})"

    def deserialize(self, value: bytes) -> Any:
        """Decode a value, using the schema id at its start to look up its schema.

        A Protobuf value becomes an instance of the ``message`` class. Avro and JSON become plain Python
        values, with the fields that the producer wrote.

        Raises:
            ValueError: The value has no schema id, has an unknown one, or does not match its schema.
            ConnectionLost, PermissionDenied: The registry does not respond, or rejects the credentials.
        """
        key = key_of(value)
        if not isinstance(key, int):
            raise ValueError("the value must begin with a zero byte and a schema id; headers are not read")
        if self.message is not None:
            from raftlog.schemas.protobuf_schema import message_in

            return message_in(value, self.message)

        schema = self._connection().named([key], self.subject or "")[key]
        # A string is the reason why the schema is unavailable.
        if isinstance(schema, str):
            raise UnknownSchema(schema)
        if schema.kind == "JSON":
            return msgspec.json.decode(value[ID_BYTES:])
        if schema.kind != "AVRO":
            raise ConfigError(
                f"schema {key} is {schema.kind}: pass its message class, as in Registry(url, message=Order)"
            )
        from raftlog.schemas.avro_schema import value_in

        return value_in(value[ID_BYTES:], schema)

    def _connection(self) -> Connection:
        """Return this process's cached connection to the registry."""
        return _cached_connection(os.getpid(), self.url, tuple(sorted(dict(self.settings).items())))


@lru_cache(maxsize=16)
def _cached_connection(process: int, url: str, settings: tuple[tuple[str, Any], ...]) -> Connection:
    # ``process`` is only part of the cache key, so that a forked process does not share its parent's
    # connection.
    return Connection(url, dict(settings))
