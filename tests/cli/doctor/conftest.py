"""The machine looks idle to `shoal doctor`, whatever else runs."""

import os

import pytest


@pytest.fixture(autouse=True)
def _an_idle_machine(monkeypatch):
    """So that tests of time limits take as long as they say, whatever else runs."""
    monkeypatch.setattr(os, "getloadavg", lambda: (0.0, 0.0, 0.0))
