"""The script of ``make screenshots`` patches the console's internals, so it breaks when those change."""

import pytest

pytest.importorskip("selenium", reason="Selenium is not installed: pip install selenium")

from tests.console.browser import screenshots

pytestmark = pytest.mark.slow


@pytest.mark.usefixtures("pages")  # The fixture skips this test if Chromium is not installed.
def test_the_script_takes_every_screenshot_that_the_manual_has(tmp_path, monkeypatch) -> None:
    published = {path.name for path in screenshots.IMAGES.glob("console-*.webp")}
    monkeypatch.setattr(screenshots, "IMAGES", tmp_path)
    screenshots.main()
    assert {path.name for path in tmp_path.iterdir()} == published
