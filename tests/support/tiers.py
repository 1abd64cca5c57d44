"""Which tests `make test` runs, and in which order the workers get their files.

`make test` runs the tests that are not marked `slow`. A test that is marked `feature` runs a
feature of the README with real processes, and is never slow, even if the rest of its file is.
The slow tests take longer than CI may, so `--part` divides their files.
"""

import zlib

import pytest

# Tests in these folders take longest, so they start early enough not to end last.
LONG = ("tests/accelerator/", "tests/chaos/", "tests/docs/", "tests/integration/")
# Every part has these tests, which guard the mesh, the sites' privacy and their stored data.
IN_EVERY_PART = ("tests/abuse/", "tests/node/privacy/", "tests/node/test_released_meshes.py")
PARTS = 5


def is_slow(item):
    return bool(item.get_closest_marker("slow")) and not item.get_closest_marker("feature")


def is_in_part(file, part):
    """Whether a part has a file's slow tests. Any whole number means one of the parts."""
    return file.startswith(IN_EVERY_PART) or zlib.crc32(file.encode()) % PARTS == part % PARTS


def _file(item):
    return item.nodeid.partition("::")[0]


def _is_wanted(item, tier, part):
    if tier and is_slow(item) != (tier == "slow"):
        return False
    return part is None or not is_slow(item) or is_in_part(_file(item), part)


def _turn(item):
    """Mix the files, since those that wait and those that compute are in different folders."""
    file = _file(item)
    return zlib.crc32(file.encode()) * (0.6 if file.startswith(LONG) else 1)


def pytest_addoption(parser):
    parser.addoption("--tier", choices=("quick", "slow"), help="run only these tests")
    parser.addoption("--part", type=int, help=f"run only one of {PARTS} parts of the slow tests")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    tier, part = config.getoption("tier"), config.getoption("part")
    pairs = [(each, _is_wanted(each, tier, part)) for each in items]
    config.hook.pytest_deselected(items=[each for each, wanted in pairs if not wanted])
    items[:] = [each for each, wanted in pairs if wanted]
    if hasattr(config, "workerinput"):
        items.sort(key=_turn)
