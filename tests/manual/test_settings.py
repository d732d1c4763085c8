"""Checks what the settings reference says about Kafka's setting names."""

import pytest

from raftlog.config import BrokerConfig, TopicConfig
from raftlog.errors import ConfigError
from tools.reference.kafka_defaults import KAFKA_DEFAULTS, SIMILAR_KAFKA_SETTINGS
from tools.reference.settings import EFFECTIVE_STORED_SETTINGS, MODELS, as_text, kafka_name_of


@pytest.mark.parametrize("marker", MODELS)
def test_kafkas_names_are_understood(marker: str) -> None:
    model = MODELS[marker]
    for name in KAFKA_DEFAULTS[marker]:
        assert model._names_of([kafka_name_of(model, name)]) == {name}
    assert set(model.kafka_names.values()) <= set(KAFKA_DEFAULTS[marker]), (
        "a supported Kafka name is missing from the settings reference"
    )


def test_kafkas_names_that_only_explain_are_no_names_here() -> None:
    for ours, (theirs, _) in SIMILAR_KAFKA_SETTINGS.items():
        assert ours in BrokerConfig.model_fields
        with pytest.raises(ConfigError):
            BrokerConfig._names_of([theirs])


def test_what_is_missing_is_not_there_under_the_same_name() -> None:
    for model in MODELS.values():
        understood = {name.replace("_", ".") for name in model.model_fields} | set(model.kafka_names)
        assert not understood & {*model.kafka_only, *model.kafka_stored}, model


def test_stored_settings_are_taken_under_the_names_that_are_shown() -> None:
    assert TopicConfig._names_of([name.replace(".", "_") for name in EFFECTIVE_STORED_SETTINGS]) == set(
        EFFECTIVE_STORED_SETTINGS
    )


def test_defaults_have_units() -> None:
    assert as_text("ms", 5) == "5 ms"
    assert as_text("bytes", 256 * 1024) == "256 KiB"
    assert as_text("ms", 7 * 86_400_000) == "7 days"
    assert as_text("s", 30.0) == "30 s"
    assert as_text(None, 0.5) == "0.5"
