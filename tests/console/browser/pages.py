"""What the tests do in the browser: open a page, wait until it shows something, click and type."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from selenium.common.exceptions import StaleElementReferenceException
from selenium.webdriver import Chrome
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.remote.webelement import WebElement
from selenium.webdriver.support.ui import WebDriverWait
from waiting import PATIENCE_S

from raftlog.console.server import Console

T = TypeVar("T")
FOCUSED = """
const element = document.activeElement;
return element.matches("body, main") ? "" : (element.labels?.[0] ?? element).innerText.trim();
"""
STOPS_MAX = 100
"""No page has more places where the Tab key stops."""


class Pages:
    """The pages of a console in a browser.

    Args:
        driver: the browser.
    """

    def __init__(self, driver: Chrome) -> None:
        self.driver = driver

    def open(self, console: Console, path: str, shows: str) -> None:
        """Open a page, and wait until this text is on it."""
        self.driver.get("about:blank")  # otherwise another path of the same address may be opened by scripts
        self.driver.get(console.page(path))
        self.wait_for(shows)

    def until(self, condition: Callable[[], T]) -> T:
        """Wait for a condition, and return its value."""
        waiting = WebDriverWait(self.driver, PATIENCE_S, 0.05, [StaleElementReferenceException])
        return waiting.until(lambda _: condition())

    def wait_for(self, text: str, inside: str = "body") -> None:
        """Wait until an element shows a text."""
        try:
            self.until(lambda: text in self.text(inside))
        except Exception as error:
            raise AssertionError(f"{text!r} is not in: {self.text(inside)}") from error

    def text(self, inside: str = "body") -> str:
        """What an element shows; empty if it is not there."""
        script = "return document.querySelector(arguments[0])?.innerText ?? ''"
        return str(self.driver.execute_script(script, inside))

    def texts(self, selector: str) -> list[str]:
        """The text of each of these elements, also where it cannot be seen without scrolling."""
        script = "return Array.from(document.querySelectorAll(arguments[0]), (each) => each.textContent)"
        found: list[str] = self.driver.execute_script(script, selector)
        return found

    def find(self, selector: str, text: str = "") -> WebElement:
        """Wait for an element that shows a text."""

        def look() -> WebElement | None:
            found = self.driver.find_elements(By.CSS_SELECTOR, selector)
            return next((each for each in found if text in each.text), None)

        element = self.until(look)
        assert element is not None
        return element

    def type(self, *keys: str) -> None:
        """Press keys, wherever the focus is."""
        ActionChains(self.driver, duration=0).send_keys(*keys).perform()

    def focused(self) -> str:
        """The text of what has the focus, or of its label."""
        return str(self.driver.execute_script(FOCUSED))

    def tab_to(self, text: str, is_whole: bool = False) -> None:
        """Press Tab until the focus is on something that shows a text."""
        self.wait_for(text)
        for _ in range(STOPS_MAX):
            if self.focused() == text or (not is_whole and text in self.focused()):
                return
            self.type(Keys.TAB)
        raise AssertionError(f"the Tab key does not get to {text!r}")

    def press(self, text: str) -> None:
        """Go to a button or a link by keyboard, and press Enter."""
        self.tab_to(text, is_whole=True)
        self.type(Keys.ENTER)

    @contextmanager
    def as_phone(self) -> Iterator[None]:
        """Make the page as narrow as that of a small phone, which no window can be."""
        size = {"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": False}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        try:
            yield
        finally:
            self.driver.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})

    def errors(self) -> list[dict[str, Any]]:
        """What was reported in the browser's console since the last call."""
        found: list[dict[str, Any]] = self.driver.get_log("browser")
        return found
