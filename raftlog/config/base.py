"""The base class of all settings models, and the types of fields that several of them have."""

import difflib
from collections.abc import Iterable, Mapping
from typing import Annotated, Any, ClassVar, Final, Literal, Self, TypeAlias

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationError

from raftlog.config import kafka_settings
from raftlog.errors import ConfigError
from raftlog.record.batch import BATCH_BYTES_LIMIT
from raftlog.serde import Deserializer, Serializer, deserializer_of, serializer_of
from raftlog.util import units
from raftlog.util.visible import redact_address

KIB: Final = 1024
MIB: Final = 1024 * KIB
DAY_MS: Final = 24 * 60 * 60 * 1000

TIMEOUT_MS_LIMIT: Final = 2**31 - 1
"""The longest transaction timeout that Kafka's protocol can express. The brokers apply their own limit."""


class Settings(BaseModel):
    """Base class of all settings models. Instances are immutable, and the constructor raises ConfigError for
    an invalid setting.
    """

    model_config = ConfigDict(
        extra="forbid",
        frozen=True,
        validate_default=False,
        arbitrary_types_allowed=True,
        hide_input_in_errors=True,  # pydantic's errors are chained to ours, so they must not show secrets.
        defer_build=True,  # most processes use one or two of these models
    )

    kafka_names: ClassVar[Mapping[str, str]] = {}
    """Maps Kafka's name of a setting to raftlog's name, where they differ by more than dots and
    underscores.
    """

    kafka_only: ClassVar[Mapping[str, str]] = {}
    """Maps the name of a Kafka setting that raftlog lacks to the explanation shown in the error message."""

    ray_only: ClassVar[Mapping[str, str]] = {}
    """Maps the name of an argument of Ray Data to the advice that names raftlog's equivalent."""

    ambiguous: ClassVar[Mapping[str, str]] = {}
    """Maps a name that could mean either of two settings to the advice that names both."""

    kafka_stored: ClassVar[Mapping[str, kafka_settings.StoredSetting]] = {}
    """The Kafka settings that raftlog accepts and stores but does not act on, by their Kafka names."""

    presets: ClassVar[Mapping[str, Mapping[str, Any]]] = {}
    """Maps each value of ``semantics`` to the settings that it implies."""

    matter_if_given: ClassVar[frozenset[str]] = frozenset()
    """The settings for which passing any value, even the default, behaves differently from omitting them.
    Signatures show their default as ``...``.
    """

    in_seconds: ClassVar[frozenset[str]] = frozenset({"retry_delay", "stop_timeout", "time_limit"})
    """The settings that are measured in seconds, although their names have no unit suffix."""

    def __init__(self, **values: Any) -> None:
        named = self._by_field_name(values)
        given = self._translate({name: self._to_number(name, value) for name, value in named.items()})
        try:
            super().__init__(**given)
            implied = self._implied_settings()
            if implied:
                super().__init__(**given, **implied)
        except ValidationError as error:
            raise ConfigError(_format_validation_error(type(self), error)) from error
        self._check()

    def __repr_args__(self) -> Iterable[tuple[str | None, Any]]:
        return [(name, _redacted(value)) for name, value in super().__repr_args__()]

    def __setstate__(self, state: dict[Any, Any]) -> None:
        """Restore a pickled instance. Settings added after the release that pickled it get their defaults."""
        super().__setstate__(state)
        for name, field in type(self).model_fields.items():
            self.__dict__.setdefault(name, field.default)

    @classmethod
    def model_validate(cls, obj: Any, **_options: Any) -> Self:
        """Create settings from a mapping with Python or Kafka names, or with all defaults if ``obj`` is None.

        Raises:
            ConfigError: ``obj`` is not a mapping, or a setting is invalid.
        """
        if isinstance(obj, cls):
            return obj
        if obj is None:
            return cls()
        if not isinstance(obj, Mapping):
            raise ConfigError(f"{cls.__name__} must be created from a mapping, got {type(obj).__name__}")
        return cls(**{str(name): value for name, value in obj.items()})

    @classmethod
    def _given_in(cls, obj: Any) -> dict[str, Any]:
        """Return the settings that a mapping or an instance sets, under raftlog's names for them.

        The values are not checked, so that settings from several sources can be merged first.
        """
        if isinstance(obj, Mapping):
            return cls._by_field_name({str(name): value for name, value in obj.items()})
        return cls.model_validate(obj).model_dump(exclude_unset=True)

    @classmethod
    def _names_of(cls, given: Iterable[str]) -> set[str]:
        """Return the field names of the given settings, which may be spelled as in Python or as in Kafka.

        Raises:
            ConfigError: a setting is unknown, or is given twice.
        """
        return set(cls._by_field_name(dict.fromkeys(given)))

    @classmethod
    def _unit_of(cls, name: str) -> units.Unit | None:
        """Return the unit of a setting, or None if the setting is neither a duration nor a size."""
        return "s" if name in cls.in_seconds else units.unit_of(name)

    @classmethod
    def _to_number(cls, name: str, value: Any) -> Any:
        """Convert a value such as "7d" to a number in the setting's unit. Other values are returned
        unchanged.
        """
        unit = cls._unit_of(name)
        return value if unit is None else units.number_in(unit, value, name)

    @classmethod
    def _field_name(cls, given: str) -> str | None:
        """Return the field name for a Python or Kafka setting name, or None if there is no such setting."""
        name = cls.kafka_names.get(given) or given.replace(".", "_").replace("-", "_")
        return name if name in cls.model_fields else None

    @classmethod
    def _by_field_name(cls, values: Mapping[str, Any]) -> dict[str, Any]:
        named: dict[str, Any] = {}
        for given, value in values.items():
            name = cls._field_name(given)
            if name is None:
                raise ConfigError(f"unknown setting {given!r}{_unknown_setting_hint(given, cls)}")
            if name in named:
                raise ConfigError(f"setting {name!r} is given twice, the second time as {given!r}")
            if value is not ...:
                named[name] = value
        return named

    @classmethod
    def _translate(cls, values: dict[str, Any]) -> dict[str, Any]:
        """Convert values from Kafka's notation to raftlog's. Subclasses override this."""
        return values

    def _implied_settings(self) -> dict[str, Any]:
        """Return the settings that ``semantics`` implies, or raise ConfigError if an explicit setting
        contradicts them.
        """
        semantics = getattr(self, "semantics", None)
        implied: dict[str, Any] = {}
        for name, value in self.presets.get(semantics or "", {}).items():
            if name not in self.model_fields_set:
                implied[name] = value
            elif (given := getattr(self, name)) != value:
                raise ConfigError(
                    f"{name}={given!r} contradicts semantics={semantics!r}, which needs {name}={value!r}"
                )
        return implied

    def _check(self) -> None:
        """Raise ConfigError if settings contradict each other. Subclasses override this."""


def _unknown_setting_hint(given: str, cls: type[Settings]) -> str:
    reason = (
        cls.kafka_only.get(given.replace("_", "."))
        or cls.ray_only.get(given)
        or cls.ambiguous.get(given.replace("-", "_"))
    )
    if reason is not None:
        return f": {reason}"

    # Map each known name, spelled with dots or underscores like the given one, to the setting that it means.
    dotted = "." in given

    def spelled_like_given(kafka_name: str) -> str:
        return kafka_name if dotted else kafka_name.replace(".", "_")

    candidates = {name.replace("_", ".") if dotted else name: name for name in cls.model_fields}
    candidates |= {spelled_like_given(kafka_name): name for kafka_name, name in cls.kafka_names.items()}
    candidates |= {spelled_like_given(kafka_name): kafka_name for kafka_name in cls.kafka_stored}

    close = difflib.get_close_matches(given.lower().replace("-", "_"), candidates, n=1)
    if close:
        meant = close[0] if dotted else candidates[close[0]]
        return f": did you mean {meant!r}?"
    return f"; valid settings are {', '.join(sorted(cls.model_fields))}"


def _format_validation_error(cls: type[Settings], error: ValidationError) -> str:
    problems = []
    for detail in error.errors(include_url=False):
        name = ".".join(str(part) for part in detail["loc"])
        message = detail["msg"].removeprefix("Value error, ")
        field = cls.model_fields.get(name.partition(".")[0])
        is_secret = field is not None and not field.repr
        value = "…" if is_secret else repr(_redacted(detail["input"]))

        # If the value is out of range, also show the limit with a unit, unless it is 0 or practically
        # infinite.
        context = detail.get("ctx", {})
        limit = context.get("ge", context.get("le", 0))
        if (unit := cls._unit_of(name)) is not None and 0 < limit < 2**53:
            message += f" ({units.format_quantity(unit, limit)})"
        problems.append(f"{name}={value}: {message[:1].lower()}{message[1:]}")
    return f"{cls.__name__}: " + "; ".join(problems)


def _redacted(value: Any) -> Any:
    """Return a setting's value for display, hiding any credentials in an address.

    Settings that are entirely secret are hidden with ``repr=False`` instead.
    """
    is_address = isinstance(value, str) and ("://" in value or ":" in value.rpartition("@")[0])
    return redact_address(value) if is_address else value


Semantics: TypeAlias = Literal["at-most-once", "at-least-once", "exactly-once"]
Milliseconds: TypeAlias = Annotated[int, Field(ge=0, le=2**53)]
Rate: TypeAlias = Annotated[float, Field(ge=1e-6, le=1e6), BeforeValidator(units.per_second)]
BatchBytes: TypeAlias = Annotated[int, Field(ge=1 * KIB, le=BATCH_BYTES_LIMIT)]
SerializerField: TypeAlias = Annotated[Serializer | None, BeforeValidator(serializer_of)]
DeserializerField: TypeAlias = Annotated[Deserializer | None, BeforeValidator(deserializer_of)]


def _exception_classes(given: Any) -> tuple[type[BaseException], ...]:
    """Return the classes of the setting ``dead_letter_on``, which may be one class or several."""
    classes = tuple(given) if isinstance(given, tuple | list | set | frozenset) else (given,)
    for kind in classes:
        if not (isinstance(kind, type) and issubclass(kind, BaseException)):
            raise ValueError(
                f"expected an exception class such as ValueError, or several, but found {kind!r}"
            )
    return classes


ExceptionClasses: TypeAlias = Annotated[tuple[type[BaseException], ...], BeforeValidator(_exception_classes)]
