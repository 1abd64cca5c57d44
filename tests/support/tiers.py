"""Which tests `make test` runs, and in which order the workers get their files.

`make test` runs the tests that are not marked `slow`. A test that is marked `feature` runs a
feature of the README with real processes, and is never slow, even if the rest of its file is.
"""

import zlib

import pytest

# Tests in these folders take longest, so they start early enough not to end last.
LONG = ("tests/accelerator/", "tests/chaos/", "tests/docs/", "tests/integration/")


def is_slow(item):
    return bool(item.get_closest_marker("slow")) and not item.get_closest_marker("feature")


def _turn(item):
    """Mix the files, since those that wait and those that compute are in different folders."""
    file = item.nodeid.partition("::")[0]
    return zlib.crc32(file.encode()) * (0.6 if file.startswith(LONG) else 1)


def pytest_addoption(parser):
    parser.addoption("--tier", choices=("quick", "slow"), help="run only these tests")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if tier := config.getoption("tier"):
        is_wanted = [is_slow(each) == (tier == "slow") for each in items]
        pairs = list(zip(items, is_wanted, strict=True))
        config.hook.pytest_deselected(items=[each for each, wanted in pairs if not wanted])
        items[:] = [each for each, wanted in pairs if wanted]
    if hasattr(config, "workerinput"):
        items.sort(key=_turn)
