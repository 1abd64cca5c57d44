"""A page in a real browser, and what that thinks of it."""

from playwright.sync_api import Browser, Page

PHONE = {"width": 390, "height": 800}
# Returns the texts that are cut off at the side, or smaller than 11 pixels.
_ILLEGIBLE = """() => [...document.body.querySelectorAll(":not(option, svg *)")].filter((each) => {
    const has = [...each.childNodes].some((it) => it.nodeType === 3 && it.data.trim());
    const box = each.getBoundingClientRect();
    const size = parseFloat(getComputedStyle(each).fontSize);
    return has && box.width > 1 && (box.right > innerWidth || box.left < 0 || size < 11);
}).map((each) => each.textContent)"""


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

    def is_legible(self) -> None:
        """On a phone, all text of the page and of its frames can be read without panning."""
        before = self.page.viewport_size
        assert before
        self.page.set_viewport_size(PHONE)  # type: ignore[arg-type]
        for frame in self.page.frames:
            # A frame learns of its new width later than the page.
            frame.wait_for_function(f"() => innerWidth <= {PHONE['width']}")
            found = frame.evaluate(_ILLEGIBLE)
            assert not found, found
        self.page.set_viewport_size(before)

    def done(self, address: str) -> None:
        """Nothing was wrong and nobody else was asked."""
        assert self.complaints == []
        assert all(url.startswith(f"http://{address}/") for url in self.requests)
        self.page.close()
