"""A browser for the tests of pages."""

import os
import shutil
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, sync_playwright


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """Headless Chromium as the system has it; Playwright downloads none."""
    chromium = shutil.which("chromium")
    if chromium is None:
        assert "SHOAL_TESTS_REQUIRE_BROWSER" not in os.environ, "chromium is not installed"
        pytest.skip("the web pages are tested with chromium, which is not installed")
    sandbox = ["--no-sandbox"] if os.geteuid() == 0 else []
    with sync_playwright() as playwright:
        launched = playwright.chromium.launch(executable_path=chromium, args=sandbox)
        yield launched
        launched.close()
