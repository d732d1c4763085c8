"""DescribeConfigs, IncrementalAlterConfigs and AlterConfigs: the settings of topics, brokers and share
groups, under Kafka's names.
"""

import asyncio
import struct
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import cache
from types import MappingProxyType
from typing import Any, Final, Literal, NamedTuple, get_args, get_origin

from raftlog.broker.metadata.internal_topics import check_reserved
from raftlog.broker.metadata.topic_config import plan_change
from raftlog.config import BrokerConfig, Settings, TopicConfig
from raftlog.config.kafka_settings import Kind
from raftlog.errors import ConfigError, ProtocolError, RaftlogError
from raftlog.kafka.controller import CHANGE_TIMEOUT_S, apply_command, change_metadata
from raftlog.kafka.encoding import I16, I32, NO_TAGS, length, text
from raftlog.kafka.entities import response_to
from raftlog.kafka.group_settings import (
    DEFAULTS,
    DESCRIPTIONS,
    check_setting,
    setting_rows,
    topic_written_for,
    with_setter_recorded,
)
from raftlog.kafka.items import Row, failure, serve_each
from raftlog.kafka.session import Session
from raftlog.kafka.setting_texts import UNLIMITED_VALUES, setting_texts
from raftlog.net.frames import Buffer
from raftlog.net.rpc_cluster import ConfigureTopicRequest
from raftlog.security.acls import CLUSTER_NAME, Operation, Resource
from raftlog.security.reserve import HEAVY_USER_THRESHOLD, is_only_reserve_left
from raftlog.state.image import Topic
from raftlog.state.metadata import GROUPS_WITH_SETTINGS_MAX
from raftlog.state.metadata_commands import ChangeGroupSettings
from raftlog.util.names import validate_topic_name
from raftlog.util.visible import redact_address

TOPIC: Final = 2
BROKER: Final = 4
GROUP: Final = 32
"""Kafka's config resource types."""
_ACL_RESOURCES: Final = {TOPIC: Resource.TOPIC, GROUP: Resource.GROUP}
"""Maps a config resource type to the ACL resource type that protects it. All other types are protected by the
cluster resource.
"""
_SOURCE_TOPIC: Final = 1
_SOURCE_BROKER: Final = 4
_SOURCE_DEFAULT: Final = 5
_SOURCE_GROUP: Final = 8
"""Kafka's ``config_source`` values, which say where a setting's value comes from."""
_ITEMS_PER_YIELD: Final = 50
"""How many resources are described before yielding to the event loop."""
_SET, _DELETE, _APPEND, _SUBTRACT = range(4)
_KINDS: Final = {"boolean": 1, "string": 2, "int": 3, "long": 5, "double": 6, "list": 7}
_TOPIC_KINDS: Final[dict[str, Kind]] = {
    "cleanup.policy": "list",
    "max.message.bytes": "int",
    "min.cleanable.dirty.ratio": "double",
    "segment.bytes": "int",
}
"""The Kafka types of the topic settings whose type cannot be inferred from their Python value."""


class Setting(NamedTuple):
    """A setting as Kafka's clients see it. A string that is not set has the value None."""

    name: str
    value: str | None
    default: str | None
    is_set: bool
    kind: str


def topic_settings(given: Mapping[str, Any], replicas: int = 1) -> Iterator[Setting]:
    """Yield all settings of a topic, given its explicit settings and its number of replicas."""
    config = TopicConfig.model_validate(given)
    yield from _own_settings(config, _TOPIC_KINDS)
    for name, stored in TopicConfig.kafka_stored.items():
        value = config.kafka_value(name)
        default = stored.default
        # Report the size of a majority of the replicas, because raftlog acknowledges a record once a majority
        # has it.
        if name == "min.insync.replicas":
            default = str(replicas // 2 + 1)
            value = value if name in given else default
        yield Setting(name, value, default, is_set=name in given, kind=stored.kind)


def new_topic_config_rows(config: Mapping[str, Any]) -> Iterator[Row]:
    """Yield the explicitly set settings of a topic, as entries for the CreateTopics response."""
    for setting in sorted(topic_settings(config)):
        if setting.is_set:
            yield {"name": setting.name, "value": setting.value, "config_source": _SOURCE_TOPIC}


def _broker_settings(session: Session) -> Iterator[Setting]:
    """Yield this broker's settings, plus the Kafka broker settings that tools expect."""
    yield from _own_settings(session.config)
    host, port = session.leaders.kafka_addresses[session.broker_id]
    # One port serves all security protocols, so report the one that is known to work for this client.
    yield Setting(
        "advertised.listeners",
        f"{session.security_protocol}://{host}:{port}",
        default=None,
        is_set=True,
        kind="string",
    )
    topic = TopicConfig()
    for name, value, kind in (
        ("broker.id", session.broker_id, "int"),
        ("default.replication.factor", 3, "int"),
        ("delete.topic.enable", True, "boolean"),
        ("log.cleanup.policy", topic.cleanup_policy, "list"),
        ("log.retention.bytes", topic.retention_bytes, "long"),
        ("log.retention.ms", topic.retention_ms, "long"),
        ("log.roll.ms", topic.segment_ms, "long"),
        ("log.segment.bytes", topic.segment_bytes, "int"),
        ("message.max.bytes", topic.max_message_bytes, "int"),
        # A write needs a majority of the replicas, of which there are three by default.
        ("min.insync.replicas", min(3, len(session.leaders.kafka_addresses)) // 2 + 1, "int"),
    ):
        yield Setting(name, value=_format_value(value), default=_format_value(value), is_set=False, kind=kind)


def _own_settings(config: Settings, kinds: Mapping[str, Kind] = MappingProxyType({})) -> Iterator[Setting]:
    """Yield the fields of a raftlog settings model, under Kafka's names."""
    kafka_names = {own: name for name, own in config.kafka_names.items()}
    for own, field in type(config).model_fields.items():
        name = kafka_names.get(own, own.replace("_", "."))
        annotation: Any = field.annotation
        kind = kinds.get(name) or _kind_of(annotation)
        value = _kafka_value(name, kind, getattr(config, own))
        default = _kafka_value(name, kind, field.default)
        yield Setting(name, value, default, is_set=own in config.model_fields_set, kind=kind)


@cache
def _kind_of(annotation: Any) -> Kind:
    """Return the Kafka type of a field, given its annotation. The value would not tell, as it may be None."""
    if annotation is bool:
        return "boolean"
    if annotation is str or get_origin(annotation) is Literal:
        return "string"
    # Annotated types and unions with None have the actual type as their first argument.
    arguments = get_args(annotation)
    return _kind_of(arguments[0]) if arguments else "long"


def _kafka_value(name: str, kind: Kind, value: Any) -> str | None:
    """Return a field's value as Kafka reports it: an unset string is null, and an unset limit is a number."""
    if value is None:
        return None if kind == "string" else UNLIMITED_VALUES.get(name, _format_value(None))
    return redact_address(value) if name == "archive" else _format_value(value)


def _format_value(value: Any) -> str:
    """Format a setting's value in Kafka's notation."""
    if value is None:
        return "-1"
    return str(value).lower() if isinstance(value, bool) else str(value)


# -- describe ------------------------------------------------------------------------------------------------


async def describe_configs(session: Session, request: Any) -> list[Buffer]:
    """Describe the settings of topics, share groups and this broker.

    The response is encoded by hand, because tools request the settings of all topics and ``kio`` would block
    the broker.
    """
    writer = _Writer(request)
    resources = dict.fromkeys(request.resources)
    rows = [I32.pack(0), length(len(resources), writer.is_flexible)]  # The 0 is throttle_time_ms.
    for number, resource in enumerate(resources):
        if number % _ITEMS_PER_YIELD == _ITEMS_PER_YIELD - 1:
            await asyncio.sleep(0)
        try:
            rows.append(writer.resource(resource, *_find_settings(session, resource)))
        except RaftlogError as error:
            rows.append(writer.resource(resource, settings=(), source=0, error=error))
    rows.append(writer.tags)
    return [b"".join(rows)]


def _find_settings(session: Session, resource: Any) -> tuple[Iterable[Setting], int]:
    """Return the settings of a resource, and the ``config_source`` to report for those that are set
    explicitly.
    """
    kind = resource.resource_type
    name = resource.resource_name
    _check_permission(session, Operation.DESCRIBE_CONFIGS, resource)

    if kind == TOPIC:
        validate_topic_name(name)
        topic = session.image.topic(name)
        replicas = min(len(partition.replicas) for partition in topic.partitions)
        return topic_settings(topic.config, replicas), _SOURCE_TOPIC
    if kind == GROUP:
        _check_group(name)
        explicit_settings = session.image.group_settings.get(name, {})
        rows = (
            Setting(setting_name, value, default, is_set=setting_name in explicit_settings, kind=setting_kind)
            for setting_name, value, default, setting_kind in setting_rows(explicit_settings)
        )
        return rows, _SOURCE_GROUP
    if kind == BROKER and name == "":
        return (), 0  # There are no dynamic cluster-wide broker settings.
    if kind == BROKER and name == str(session.broker_id):
        return _broker_settings(session), _SOURCE_BROKER
    if kind == BROKER:
        raise ProtocolError(
            f"the settings of broker {name!r} must be requested from that broker, but this is broker "
            f"{session.broker_id}"
        )
    raise ProtocolError(f"settings are not supported for resource type {kind}")


def _check_group(name: str) -> None:
    if not name:
        raise ProtocolError("the group name must not be empty")


def _check_permission(session: Session, operation: Operation, resource: Any) -> None:
    """Raise PermissionDenied if the client may not perform ``operation`` on the settings of this resource."""
    kind = _ACL_RESOURCES.get(resource.resource_type, Resource.CLUSTER)
    session.check(operation, kind, CLUSTER_NAME if kind is Resource.CLUSTER else resource.resource_name)


class _Writer:
    """Encodes parts of a DescribeConfigs response in the version of its request."""

    def __init__(self, request: Any) -> None:
        self._version: int = request.__version__
        self._with_synonyms: bool = request.include_synonyms
        self._with_documentation: bool = getattr(request, "include_documentation", False)
        self.is_flexible = self._version >= 4
        self.tags = NO_TAGS if self.is_flexible else b""

    def resource(
        self, resource: Any, settings: Iterable[Setting], source: int, error: RaftlogError | None = None
    ) -> bytes:
        """Encode the entry for one resource, with the requested settings sorted by name."""
        flexible = self.is_flexible
        requested_names = resource.configuration_keys
        rows = [
            self._setting(setting, source)
            for setting in sorted(settings)
            if not requested_names or setting.name in requested_names
        ]

        failed = {} if error is None else failure(error)
        head = (
            I16.pack(failed.get("error_code", 0)),
            text(failed.get("error_message"), flexible),
            struct.pack(">b", resource.resource_type),
            text(resource.resource_name, flexible),
            length(len(rows), flexible),
        )
        return b"".join((*head, *rows, self.tags))

    def _setting(self, setting: Setting, source: int) -> bytes:
        """Encode one setting. ``source`` is Kafka's ``config_source`` to report if the setting was set
        explicitly.
        """
        flexible = self.is_flexible
        name = text(setting.name, flexible)

        # Kafka's synonyms are the values of a setting from all of its sources, in order of precedence.
        origins = [(setting.value, source)] if setting.is_set else []
        origins.append((setting.default, _SOURCE_DEFAULT))
        synonyms = [
            name + text(value, flexible) + struct.pack(">b", where) + self.tags for value, where in origins
        ]

        is_read_only = source == _SOURCE_BROKER
        effective_source = source if setting.is_set else _SOURCE_DEFAULT
        is_sensitive = False
        parts = [
            name,
            text(setting.value, flexible),
            struct.pack(">?b?", is_read_only, effective_source, is_sensitive),
            length(len(synonyms) if self._with_synonyms else 0, flexible),
            *(synonyms if self._with_synonyms else ()),
        ]
        if self._version >= 3:
            documentation = _descriptions(source).get(setting.name) if self._with_documentation else None
            parts += (struct.pack(">b", _KINDS[setting.kind]), text(documentation, flexible))
        return b"".join((*parts, self.tags))


def _descriptions(source: int) -> Mapping[str, str]:
    """Return the documentation of each setting, for the kind of resource that ``source`` stands for."""
    if source == _SOURCE_GROUP:
        return DESCRIPTIONS
    return setting_texts(BrokerConfig if source == _SOURCE_BROKER else TopicConfig)


# -- alter ---------------------------------------------------------------------------------------------------


async def incremental_alter_configs(session: Session, request: Any) -> Any:
    """Change individual settings of topics and share groups."""

    def changes(topic: Topic, configs: Collection[Any]) -> dict[str, str | None]:
        return {config.name: _changed_value(topic, config) for config in configs}

    return await _alter(session, request, changes, replace=False)


async def alter_configs(session: Session, request: Any) -> Any:
    """Replace all settings of topics and share groups. Settings that the request omits are reset to their
    defaults.
    """

    def changes(_topic: Topic, configs: Collection[Any]) -> dict[str, str | None]:
        return {config.name: config.value for config in configs}

    return await _alter(session, request, changes, replace=True)


async def _alter(
    session: Session,
    request: Any,
    changes: Callable[[Topic, Collection[Any]], dict[str, str | None]],
    *,
    replace: bool,
) -> Any:
    """Serve AlterConfigs (``replace=True``) or IncrementalAlterConfigs.

    ``changes`` turns a topic's entries in the request into its new values by name, where None resets a
    setting.
    """

    async def alter(resource: Any) -> Row:
        """Change the settings of one broker, group or topic. The result is empty, because errors are
        raised.
        """
        _check_permission(session, Operation.ALTER_CONFIGS, resource)
        _check_no_duplicates(resource.configs)

        # Broker settings cannot be changed, but tools write back the values that they have read, which is
        # accepted.
        if resource.resource_type == BROKER:
            _check_unchanged(dict(_settings_by_name(session, resource)), resource.configs)
            return {}
        if resource.resource_type == GROUP:
            await _alter_group(session, resource, replace=replace, validate_only=request.validate_only)
            return {}
        if resource.resource_type != TOPIC:
            raise ProtocolError("only the settings of topics and groups can be changed")

        name = resource.resource_name
        if not name:
            raise ProtocolError("the topic name must not be empty")
        topic = session.image.topic(name)
        # Internal topics cannot be changed.
        check_reserved(name, internal=False)
        changed = changes(topic, resource.configs)

        # Validate locally, which raises the same errors as the leader would.
        plan_change(session.image, topic, changed, replace)
        if not request.validate_only:
            change = ConfigureTopicRequest(name, changed, replace)
            await change_metadata(session, change, CHANGE_TIMEOUT_S)
        return {}

    def key(resource: Any) -> Row:
        return {"resource_type": resource.resource_type, "resource_name": resource.resource_name}

    return response_to(request, responses=await serve_each(request.resources, key, alter))


async def _alter_group(session: Session, resource: Any, *, replace: bool, validate_only: bool) -> None:
    name = resource.resource_name
    _check_group(name)
    changes = _group_changes(resource.configs, replace=replace)

    dead_letter_topic = topic_written_for(changes, session.image.group_settings.get(name, {}))
    if dead_letter_topic:
        session.check(Operation.WRITE, Resource.TOPIC, dead_letter_topic)

    if changes and not validate_only:
        _check_group_settings_limit(session, name, changes)
        setter = None if session.access.is_unrestricted(session.client) else session.client
        await apply_command(session, ChangeGroupSettings(name, with_setter_recorded(changes, setter)))


def _check_group_settings_limit(session: Session, group: str, changes: Mapping[str, str | None]) -> None:
    """Keep one user from using up the cluster's limit on the number of groups with settings.

    The last tenth of that limit is reserved for users with few groups. Once only that reserve is left, raise
    ConfigError if a user who has permission to configure many of the existing groups adds settings for
    another one.
    """
    configured_groups = session.image.group_settings
    is_new = group not in configured_groups and any(value is not None for value in changes.values())
    if (
        not is_new
        or not is_only_reserve_left(len(configured_groups), GROUPS_WITH_SETTINGS_MAX)
        or session.access.is_unrestricted(session.client)
    ):
        return

    configurable_count = sum(
        session.allows(Operation.ALTER_CONFIGS, Resource.GROUP, name) for name in configured_groups
    )
    if configurable_count >= HEAVY_USER_THRESHOLD:
        raise ConfigError(
            f"cannot store settings for another group, because too many groups ({len(configured_groups)}) "
            "have settings already: delete the settings of some groups first"
        )


def _group_changes(configs: Iterable[Any], *, replace: bool) -> dict[str, str | None]:
    """Validate the changes to a group's settings, and return the new values by name. None resets a setting to
    its default.
    """
    changes: dict[str, str | None] = dict.fromkeys(DEFAULTS) if replace else {}
    for config in configs:
        operation = getattr(config, "config_operation", _SET)
        if operation == _DELETE:
            changes[config.name] = None
        elif operation != _SET:
            raise ConfigError(f"cannot append to or subtract from {config.name}, because it is not a list")
        elif config.value is None:
            raise ConfigError(f"{config.name} has no value: to reset it, use the DELETE operation")
        else:
            check_setting(config.name, config.value)
            changes[config.name] = config.value
    return changes


def _settings_by_name(session: Session, resource: Any) -> Iterator[tuple[str, Setting]]:
    settings, _ = _find_settings(session, resource)
    for setting in settings:
        yield setting.name, setting


def _check_unchanged(settings: Mapping[str, Setting], configs: Iterable[Any]) -> None:
    """Raise ProtocolError if the request would change any of the broker's settings.

    Requests that change nothing are accepted, because tools remove throttles that were never set, and write
    back the values that they have read.
    """
    for config in configs:
        current = settings.get(config.name)
        if getattr(config, "config_operation", _SET) == _DELETE or config.value is None:
            is_same = current is None or current.value == current.default
        else:
            is_same = current is not None and current.value == config.value
        if not is_same:
            raise ProtocolError(
                f"{config.name} cannot be changed, because broker settings are fixed at startup"
            )


def _check_no_duplicates(configs: Iterable[Any]) -> None:
    twice = [name for name, count in Counter(config.name for config in configs).items() if count > 1]
    if twice:
        raise ProtocolError(
            "each setting may appear only once in a request, but these are named more than once: "
            f"{', '.join(twice)}"
        )


def _changed_value(topic: Topic, change: Any) -> str | None:
    """Return the new value of a topic setting after an incremental change, or None to reset it to its
    default.
    """
    operation = change.config_operation
    name = change.name
    value = change.value
    if operation == _DELETE:
        return None
    if value is None:
        raise ProtocolError(f"{name} has no value: to reset it, use the DELETE operation")
    if operation == _SET:
        return str(value)
    if operation not in (_APPEND, _SUBTRACT):
        raise ProtocolError(f"unknown config operation {operation}: expected SET, DELETE, APPEND or SUBTRACT")

    return _changed_list(topic, name, value, is_append=operation == _APPEND)


def _changed_list(topic: Topic, name: str, value: str, *, is_append: bool) -> str:
    """Return a list setting after the comma-separated items in ``value`` have been appended or subtracted."""
    lists = {
        setting.name: setting.value for setting in topic_settings(topic.config) if setting.kind == "list"
    }
    if name not in lists:
        raise ConfigError(f"cannot append to or subtract from {name}, because it is not a list")
    items = (lists[name] or "").split(",")
    changed_items = [item.strip() for item in value.split(",")]
    other_items = [item for item in items if item and item not in changed_items]
    return ",".join(other_items + changed_items if is_append else other_items)
