"""Lets pytest show the compared values when an assertion of a feature's check fails."""

import pytest

pytest.register_assert_rewrite("tests.stored.features", "tests.stored.stored_kit")
