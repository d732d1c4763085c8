"""What users may give as a schema."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeAlias

from raftlog.errors import ConfigError
from raftlog.record.arrow import pa
from raftlog.schemas.json_schema import JsonSchema
from raftlog.schemas.keys import PlainSchema
from raftlog.schemas.models import schema_of_model
from raftlog.schemas.registry import Registry
from raftlog.schemas.value_schema import ValueSchema
from raftlog.telemetry.visible import shown_address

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
    """A pydantic model, a class of Protobuf messages, an Arrow schema, a registry, or "json" for the fields
    that are there."""
    KeySchema: TypeAlias = Schema | ArrowType
    """The same, or the type of keys that are texts or numbers."""


def schema_of(given: Any, topic: str, of_keys: bool = False) -> ValueSchema | None:
    """The schema that a user has given for a topic. None: "json", so the values have to be seen first.

    Args:
        of_keys: it is that of the keys.

    Raises:
        ConfigError: it is no schema, or has a type without columns, or the registry has none.
        ConnectionLost, PermissionDenied: the registry does not answer, or not to this login.
    """
    from pydantic import BaseModel

    if isinstance(given, Registry):
        return _registered(given, topic, of_keys)
    if of_keys and isinstance(given, pa.DataType):
        return PlainSchema(given)
    if isinstance(given, pa.Schema):
        return JsonSchema.of_arrow(given)
    if isinstance(given, type) and issubclass(given, BaseModel):
        return schema_of_model(given)
    if isinstance(given, type) and hasattr(given, "DESCRIPTOR"):
        from raftlog.schemas.protobuf_schema import ProtobufSchema

        return ProtobufSchema(given.DESCRIPTOR)
    if isinstance(given, str) and given == "json":
        return None
    shown = shown_address(given) if isinstance(given, str) else given
    raise ConfigError(
        f"{'key_' if of_keys else ''}schema={shown!r} must be a pydantic model, a class of Protobuf "
        f"messages, a pyarrow.Schema, {'a type such as pyarrow.string(), ' if of_keys else ''}"
        "a raftlog.schemas.Registry, or 'json'"
    )


def _registered(registry: Registry, topic: str, of_keys: bool) -> ValueSchema:
    """What a registry says of the values or keys of a topic."""
    subject = registry.subject or f"{topic}-{'key' if of_keys else 'value'}"
    latest = registry.connection().latest(subject)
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
        f"subject {subject!r} of {registry!r} is {latest.kind}: name the generated class of its messages, as "
        "in Registry(url, message=Order)"
    )
