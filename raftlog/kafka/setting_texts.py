"""The documentation of settings that DescribeConfigs returns. It is taken from the settings' docstrings and
translated to Kafka's names.
"""

import ast
import inspect
import re
import sys
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Final, get_args

from raftlog.config import BrokerConfig, Settings

UNLIMITED_VALUES: Final = {"max.compaction.lag.ms": str(2**63 - 1)}
"""The value that means "no limit" in Kafka, for the settings where it is not -1."""
_DOCS_REFERENCE: Final = re.compile(r" \(docs/[\w/-]+\.md\)")
_NAME: Final = re.compile(r":\w+:`([^`]+)`|`+([^`]+)`+")
_TOPIC_SETTING_BY_BROKER_DEFAULT: Final = {
    "log.cleanup.policy": "cleanup.policy",
    "log.retention.bytes": "retention.bytes",
    "log.retention.ms": "retention.ms",
    "log.roll.ms": "segment.ms",
    "log.segment.bytes": "segment.bytes",
    "message.max.bytes": "max.message.bytes",
}
_KAFKA_BROKER_DESCRIPTIONS: Final = {
    "advertised.listeners": "Where Kafka clients connect to this broker. The port serves all security "
    "protocols that the cluster allows, and the value names the one that this connection uses.",
    "broker.id": "The id of this broker.",
    "default.replication.factor": "The replication factor of a topic that is created without one. It is "
    "reduced if there are fewer brokers.",
    "delete.topic.enable": "Topics can be deleted.",
    "min.insync.replicas": "Writes always need a majority.",
} | {
    name: f"Applies to topics that do not set their own {own}."
    for name, own in _TOPIC_SETTING_BY_BROKER_DEFAULT.items()
}
"""The documentation of the settings that only Kafka's brokers have."""


@cache
def docstrings(model: type) -> Mapping[str, str]:
    """Map each field of a class to the docstring below it. The result is empty if the Python source is not
    installed.
    """
    try:
        module = ast.parse(inspect.getsource(sys.modules[model.__module__]))
    except OSError:
        return {}
    classes = {node.name: node for node in module.body if isinstance(node, ast.ClassDef)}
    return dict(_field_docstrings(classes[model.__name__]))


def _field_docstrings(defined: ast.ClassDef) -> Iterator[tuple[str, str]]:
    for field, below in zip(defined.body, defined.body[1:], strict=False):
        match field, below:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                yield name, text


@cache
def setting_texts(model: type[Settings]) -> Mapping[str, str]:
    """Map the Kafka name of each of the model's settings to its documentation."""
    names = {own: own.replace("_", ".") for own in model.model_fields}
    names |= {own: name for name, own in model.kafka_names.items()}

    texts = {}
    for own, text in docstrings(model).items():
        texts[names[own]] = _to_kafka_notation(text, names, _kafka_word_for_none(model, own, names[own]))
    for name, stored in model.kafka_stored.items():
        texts[name] = f"{stored.meaning[0].upper()}{stored.meaning[1:]}."
    return texts | (_KAFKA_BROKER_DESCRIPTIONS if model is BrokerConfig else {})


def _kafka_word_for_none(model: type[Settings], field_name: str, kafka_name: str) -> str:
    """Return what replaces None in the documentation of a setting.

    In a numeric setting that is None by default, None stands for "no limit", which Kafka writes as a number.
    """
    field = model.model_fields[field_name]
    is_limit = field.default is None and str not in get_args(field.annotation)
    return UNLIMITED_VALUES.get(kafka_name, "-1") if is_limit else "null"


def _to_kafka_notation(text: str, names: Mapping[str, str], word_for_none: str) -> str:
    def translate_name(match: re.Match[str]) -> str:
        own, equals, value = (match[1] or match[2]).partition("=")
        return names.get(own, own) + equals + value

    def translate_constant(match: re.Match[str]) -> str:
        return word_for_none if match[0] == "None" else match[0].lower()

    line = _DOCS_REFERENCE.sub("", " ".join(text.split()))
    line = _NAME.sub(translate_name, line)
    return re.sub(r"\b(?:None|True|False)", translate_constant, line)
