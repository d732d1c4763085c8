"""Helpers for browser tests: open a page, wait for text, click and type."""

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
TAB_STOPS_MAX = 100
"""An upper bound on the number of Tab stops on any page."""


class Pages:
    """Drives the console's pages in a browser.

    Args:
        driver: The Selenium driver of the browser.
    """

    def __init__(self, driver: Chrome) -> None:
        self.driver = driver

    def open(self, console: Console, path: str, shows: str) -> None:
        """Open the page at ``path``, and wait until it contains the text ``shows``."""
        # Force a full page load. Otherwise the browser may treat the new URL as navigation within the current
        # document.
        self.driver.get("about:blank")
        self.driver.get(console.page(path))
        self.wait_for(shows)

    def until(self, condition: Callable[[], T]) -> T:
        """Wait for a condition, and return its value."""
        waiting = WebDriverWait(self.driver, PATIENCE_S, 0.05, [StaleElementReferenceException])
        return waiting.until(lambda _: condition())

    def wait_for(self, text: str, inside: str = "body") -> None:
        """Wait until the element that matches the selector ``inside`` shows ``text``."""
        try:
            self.until(lambda: text in self.text(inside))
        except Exception as error:
            raise AssertionError(f"expected {text!r} on the page, found: {self.text(inside)}") from error

    def text(self, inside: str = "body") -> str:
        """Return the visible text of the element that matches ``inside``, or an empty string if there is
        none.
        """
        script = "return document.querySelector(arguments[0])?.innerText ?? ''"
        return str(self.driver.execute_script(script, inside))

    def texts(self, selector: str) -> list[str]:
        """Return the text of every element that matches ``selector``, including those scrolled out of
        view.
        """
        script = "return Array.from(document.querySelectorAll(arguments[0]), (each) => each.textContent)"
        found: list[str] = self.driver.execute_script(script, selector)
        return found

    def find(self, selector: str, text: str = "") -> WebElement:
        """Wait for an element that matches ``selector`` and contains ``text``, and return it."""

        def look() -> WebElement | None:
            found = self.driver.find_elements(By.CSS_SELECTOR, selector)
            return next((each for each in found if text in each.text), None)

        element = self.until(look)
        assert element is not None
        return element

    def type(self, *keys: str) -> None:
        """Send key presses to the focused element."""
        ActionChains(self.driver, duration=0).send_keys(*keys).perform()

    def focused(self) -> str:
        """Return the text of the focused element, or of its label if it has one."""
        return str(self.driver.execute_script(FOCUSED))

    def tab_to(self, text: str, is_whole: bool = False) -> None:
        """Press Tab until the focused element contains ``text``, or equals it if ``is_whole`` is true."""
        self.wait_for(text)
        for _ in range(TAB_STOPS_MAX):
            if self.focused() == text or (not is_whole and text in self.focused()):
                return
            self.type(Keys.TAB)
        raise AssertionError(f"could not reach {text!r} with the Tab key")

    def press(self, text: str) -> None:
        """Tab to the button or link with this text, and press Enter."""
        self.tab_to(text, is_whole=True)
        self.type(Keys.ENTER)

    @contextmanager
    def as_phone(self) -> Iterator[None]:
        """Emulate the screen of a small phone, which is narrower than the smallest browser window."""
        size = {"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": False}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        try:
            yield
        finally:
            self.driver.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})

    def errors(self) -> list[dict[str, Any]]:
        """Return the messages logged to the browser's JavaScript console since the last call."""
        found: list[dict[str, Any]] = self.driver.get_log("browser")
        return found
