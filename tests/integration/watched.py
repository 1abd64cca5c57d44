"""A page in a real browser, and what that thinks of it."""

from playwright.sync_api import Browser, Page


class Watched:
    """A page, and everything that the browser had to say against it."""

    def __init__(self, browser: Browser, url: str, **options: object) -> None:
        self.page: Page = browser.new_page(**options)  # type: ignore[arg-type]
        self.complaints: list[str] = []
        self.requests: list[str] = []
        self.page.on("console", lambda message: self.complaints.append(message.text))
        self.page.on("pageerror", lambda error: self.complaints.append(str(error)))
        self.page.on("request", lambda request: self.requests.append(request.url))
        self.page.goto(url, wait_until="domcontentloaded")

    def done(self, address: str) -> None:
        """Nothing was wrong and nobody else was asked."""
        assert self.complaints == []
        assert all(url.startswith(f"http://{address}/") for url in self.requests)
        self.page.close()
