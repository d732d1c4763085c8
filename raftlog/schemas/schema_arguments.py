"""Converts the kinds of schema that users may pass as ``schema=`` or ``key_schema=`` to a ``ValueSchema``."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeAlias

from raftlog.errors import ConfigError
from raftlog.record.arrow import pa
from raftlog.schemas.json_schema import JsonSchema
from raftlog.schemas.keys import PlainSchema
from raftlog.schemas.models import schema_of_model
from raftlog.schemas.registry import Registry
from raftlog.schemas.registry_client import Registered, UnknownSchema
from raftlog.schemas.siblings import field_paths
from raftlog.schemas.value_schema import ValueSchema
from raftlog.util.visible import redact_address

if TYPE_CHECKING:
    from google.protobuf.message import Message
    from pydantic import BaseModel

    class ArrowSchema(Protocol):
        """A ``pyarrow.Schema``. pyarrow has no annotations, so its class is unknown to type checkers."""

        def __arrow_c_schema__(self) -> object: ...
        def empty_table(self) -> Any: ...

    class ArrowType(Protocol):
        """A ``pyarrow.DataType``."""

        def __arrow_c_schema__(self) -> object: ...

    Schema: TypeAlias = type[BaseModel] | type[Message] | ArrowSchema | Registry | Literal["json"]
    """A pydantic model, a Protobuf message class, an Arrow schema, a registry, or "json" to infer the fields
    from the data.
    """
    KeySchema: TypeAlias = Schema | ArrowType
    """Anything that is valid as a ``Schema``, or an Arrow type for keys that are plain strings or numbers."""


def schema_of(given: Any, topic: str, of_keys: bool = False) -> ValueSchema | None:
    """Resolve the schema that a user gave for a topic. Return None for "json", which must be inferred from
    the data.

    Args:
        of_keys: True if the schema is for the keys instead of the values.

    Raises:
        ConfigError: ``given`` is not a valid schema, has a type that cannot be a column, or is a registry
            without a schema for the topic.
        ConnectionLost, PermissionDenied: The registry does not respond, or rejects the credentials.
    """
    from pydantic import BaseModel

    if isinstance(given, Registry):
        return _latest_registered_schema(given, topic, of_keys)
    if of_keys and isinstance(given, pa.DataType):
        return PlainSchema(given)
    if isinstance(given, pa.Schema):
        return JsonSchema.of_arrow(given)
    if isinstance(given, type) and issubclass(given, BaseModel):
        return schema_of_model(given)
    # A generated Protobuf class is recognized by its attribute, because protobuf is an optional dependency.
    if isinstance(given, type) and hasattr(given, "DESCRIPTOR"):
        from raftlog.schemas.protobuf_schema import ProtobufSchema

        return ProtobufSchema(given.DESCRIPTOR)
    if isinstance(given, str) and given == "json":
        return None
    raise _invalid_schema_error(given, of_keys)


def schema_of_topics(given: Any, topics: Sequence[str], of_keys: bool = False) -> ValueSchema | None:
    """Resolve the schema of topics that are read together, which is that of the first. See :func:`schema_of`.

    Raises:
        ConfigError: Another of the topics has registered a field that the first one lacks.
    """
    schema = schema_of(given, topics[0], of_keys)
    # The topics have different schemas only if each uses its default subject in a registry.
    if schema is None or not isinstance(given, Registry) or given.subject is not None:
        return schema

    known = set(field_paths(schema.kind))
    for topic in topics[1:]:
        paths: list[tuple[str, ...]] = []
        with suppress(UnknownSchema):
            paths += field_paths(_latest_registered_schema(given, topic, of_keys).kind)
        if omitted := [".".join(path) for path in paths if path not in known]:
            subject = f"{topics[0]}-{'key' if of_keys else 'value'}"
            raise ConfigError(
                f"the columns come from the schema of topic {topics[0]!r}, which lacks the fields {omitted} "
                f"of topic {topic!r}",
                hint="read the topics separately, or list a topic first that has all fields. To leave those "
                f"fields out, pass Registry(url, subject={subject!r})",
            )
    return schema


def _invalid_schema_error(given: Any, of_keys: bool) -> ConfigError:
    shown = redact_address(given) if isinstance(given, str) else given
    return ConfigError(
        f"{'key_' if of_keys else ''}schema={shown!r} must be a pydantic model, a class of Protobuf "
        f"messages, a pyarrow.Schema, {'a type such as pyarrow.string(), ' if of_keys else ''}"
        "a raftlog.schemas.Registry, or 'json'"
    )


def _latest_registered_schema(registry: Registry, topic: str, of_keys: bool) -> ValueSchema:
    """Return the registry's latest schema for the values or the keys of a topic."""
    subject = registry.subject or f"{topic}-{'key' if of_keys else 'value'}"
    latest = registry._connection().latest(subject)
    schema = _schema_for(latest, registry, subject, of_keys)
    if latest.encryption_rules:
        schema.write_error = (
            f"cannot write values of subject {subject!r}: its rule {latest.encryption_rules[0]!r} requires "
            "encryption, which raftlog does not apply. Serialize the values with Confluent's serializer, and "
            "write them as bytes, without a schema"
        )
    return schema


def _schema_for(latest: Registered, registry: Registry, subject: str, of_keys: bool) -> ValueSchema:
    if latest.kind == "AVRO":
        from raftlog.schemas.avro_schema import AvroSchema

        return AvroSchema(registry, latest, subject, of_keys)
    if latest.kind == "JSON":
        from raftlog.schemas.registered_json import RegisteredJson

        return RegisteredJson(latest)
    if latest.kind == "PROTOBUF" and registry.message is not None:
        from raftlog.schemas.protobuf_schema import ProtobufSchema

        return ProtobufSchema(registry.message.DESCRIPTOR, latest.id)
    raise ConfigError(
        f"cannot decode the records: the schema type of subject {subject!r} in {registry!r} is "
        f"{latest.kind}: pass its generated message class, as in Registry(url, message=Order)"
    )
