"""Provides one browser for all tests in this folder. If it is not installed, the tests are skipped."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from tests.console.browser.pages import Pages


@pytest.fixture(scope="session")
def _pages() -> Iterator[Pages]:
    from tests.console.browser.chromium import BROWSER, DRIVER, MISSING, chromium
    from tests.console.browser.pages import Pages

    if BROWSER is None or DRIVER is None:
        pytest.skip(MISSING)
    with chromium() as driver:
        yield Pages(driver)


@pytest.fixture
def pages(_pages: Pages) -> Iterator[Pages]:
    """Provide the browser, and fail the test if a page logs an error."""
    _pages.errors()
    yield _pages
    _pages.driver.get("about:blank")
    assert _pages.errors() == []
