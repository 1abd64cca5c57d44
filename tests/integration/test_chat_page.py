"""The page of `shoal serve` in a real browser: a conversation, by keyboard, behind a key."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from playwright.sync_api import Browser, expect

from tests.integration.watched import Watched
from tests.node.chat_model import MODEL, chat_files
from tests.node.serving_fixtures import certify
from tests.support.processes import command

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

KEY = "a key of more than sixteen characters"
EVIL = "<img src=x onerror=document.title='owned'>"


@contextmanager
def serving(directory: Path, *words: object) -> Iterator[str]:
    """The address of `shoal serve` of a model that writes five tokens."""
    files = chat_files(directory / "files") | {"generation_config.json": b'{"max_new_tokens": 5}'}
    for height in (4, 5):
        certify(directory / "fish", height, tokenizer=files, model=MODEL, name="the fish")
    asked = command("serve", directory / "fish", "--listen", "127.0.0.1:0", *words)
    with subprocess.Popen(asked, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        try:
            yield json.loads(process.stderr.readline())["url"].split("/")[2]
        finally:
            process.terminate()


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    """That of a server with a key."""
    (tmp_path / "key").write_text(KEY)
    with serving(tmp_path, "--engine", "torch", "--api-key-file", tmp_path / "key") as address:
        yield address


def posts_of(page):
    """Collect the JSON bodies of POST requests. The browser may fetch the icon at any time."""
    posted = []
    page.on("request", lambda it: it.method == "POST" and posted.append(it.post_data_json))
    return posted


def test_a_conversation_on_a_phone(address: str, browser: Browser) -> None:
    watched = Watched(browser, address, viewport={"width": 390, "height": 800})
    page = watched.page
    expect(page.get_by_label("Your question")).to_be_hidden()
    for key in ("a wrong one", KEY):
        page.get_by_label("API key").fill(key)
        page.keyboard.press("Enter")
    question = page.get_by_label("Your question")
    expect(question).to_be_focused()
    expect(page).to_have_title("Shoal: the fish")
    expect(page.locator("#height")).to_have_text("checkpoint 5")
    posted = posts_of(page)
    for answers in (1, 2):
        page.keyboard.type(EVIL)
        page.keyboard.press("Enter")
        expect(page.locator("#talk .model")).to_have_count(answers)
        expect(page.get_by_role("log")).to_have_attribute("aria-busy", "false")
    asked = [[message["role"] for message in each["messages"]] for each in posted]
    assert asked == [["user"], ["user", "assistant", "user"]]
    expect(page.locator("#talk .you").filter(has_text=EVIL)).to_have_count(2)
    expect(page.locator("#talk .model small").first).to_have_text("cut off here")
    assert page.locator("#talk img").count() == 0
    wide = "document.documentElement.scrollWidth > document.documentElement.clientWidth"
    assert not page.evaluate(wide), "nothing sticks out to the side"
    page.get_by_role("button", name="New conversation").click()
    expect(page.locator("#talk p")).to_have_count(0)
    # The browser tells of each answer to a wrong key.
    watched.complaints = [line for line in watched.complaints if "401" not in line]
    watched.done(address)


def test_models_answer_beside_each_other(tmp_path: Path, browser: Browser) -> None:
    older = f"older={tmp_path / 'fish/checkpoints/4'}"
    with serving(tmp_path, "--engine", "torch", "--also", older) as address:
        watched = Watched(browser, address, viewport={"width": 1000, "height": 800})
        page = watched.page
        question, busy = page.get_by_label("Your question"), page.get_by_role("log")
        expect(page.get_by_role("checkbox")).to_have_count(2)
        posted = posts_of(page)
        for answers in (2, 3):
            question.fill("Where are you?")
            page.keyboard.press("Enter")
            expect(page.locator("#talk .model")).to_have_count(answers)
            expect(busy).to_have_attribute("aria-busy", "false")
            page.get_by_role("checkbox", name="shoal").uncheck()
        asked = [(each["model"], len(each["messages"])) for each in posted]
        assert sorted(asked) == [("older", 1), ("older", 3), ("shoal", 1)]
        expect(page.locator("#talk .name").first).to_have_text("shoal, checkpoint 5: ")
        left, right = (page.locator("#talk .model").nth(index).bounding_box() for index in (0, 1))
        assert left and right and left["y"] == right["y"] and left["x"] < right["x"]
        page.get_by_role("checkbox", name="older").uncheck()
        question.fill("And now?")
        page.keyboard.press("Enter")
        expect(page.get_by_role("alert")).to_have_text("Select at least one model.")
        expect(question).to_have_value("And now?")
        watched.done(address)
