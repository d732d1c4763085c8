"""Starts a headless Chromium, driven by Selenium through the matching chromedriver.

On Debian, ``apt-get install chromium chromium-driver`` installs both. Set the environment variables CHROMIUM
and CHROMEDRIVER to use other binaries.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager

from selenium.webdriver import Chrome, ChromeOptions
from selenium.webdriver.chrome.service import Service

BROWSER = os.environ.get("CHROMIUM") or shutil.which("chromium")
DRIVER = os.environ.get("CHROMEDRIVER") or shutil.which("chromedriver")
MISSING = "Chromium is not installed: apt-get install chromium chromium-driver"


@contextmanager
def chromium(width: int = 1360, height: int = 900, scale: float = 1) -> Iterator[Chrome]:
    """Start a browser that can reach only this machine, and quit it when the block ends."""
    if BROWSER is None or DRIVER is None:
        raise FileNotFoundError(MISSING)
    options = ChromeOptions()
    options.binary_location = BROWSER
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    for argument in (
        "--headless=new",
        "--no-sandbox",  # Chromium's sandbox does not work when running as root
        "--disable-dev-shm-usage",
        "--disable-gpu",
        "--hide-scrollbars",
        "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        f"--window-size={width},{height}",
        f"--force-device-scale-factor={scale}",
    ):
        options.add_argument(argument)
    driver = Chrome(options, Service(DRIVER))
    try:
        yield driver
    finally:
        driver.quit()
