"""A fake that differs from what it replaces fails at once."""

from dataclasses import dataclass

import pytest

from tests.support.fakes import StandIn, fake, mock


@dataclass
class Place:
    directory: str


class Store(Place):
    def __init__(self):
        self.height = 0

    async def read(self, height, *, verify=True):
        return b""


async def read(height, *, verify=True):
    return b"fake"


async def read_without_keyword(height):
    return b""


async def read_with_required_keyword(height, *, verify):
    return b""


@pytest.mark.parametrize("make", [fake, mock])
def test_a_fake_has_fields_attributes_and_methods_of_the_real_class_and_no_others(make):
    store = make(Store, directory="here", height=3, read=read)
    assert (store.directory, store.height, store.read) == ("here", 3, read)
    with pytest.raises(AttributeError, match="no attribute 'chunks'"):
        make(Store, chunks=[])
    with pytest.raises(AttributeError, match="chunks"):
        store.chunks = []
    assert not hasattr(store, "chunks")


@pytest.mark.parametrize(
    ("replacement", "complaint"),
    [
        (b"", "not callable"),
        (lambda height, *, verify=True: b"", "not both `async`"),
        (read_without_keyword, "unexpected keyword argument 'verify'"),
        (read_with_required_keyword, "missing a required keyword-only argument: 'verify'"),
    ],
)
def test_a_method_must_accept_the_calls_of_the_real_one(replacement, complaint):
    with pytest.raises(TypeError, match=complaint):
        fake(Store, read=replacement)


def test_a_class_and_its_subclasses_are_checked_when_they_are_defined():
    class Quick(StandIn, real=Store, controls=("fill",)):
        async def read(self, height, *, verify=True):
            return b""

        def fill(self):
            pass

    with pytest.raises(TypeError, match=r"Store\.read does not accept"):

        class Outdated(Quick):
            async def read(self):
                return b""

    with pytest.raises(AttributeError, match="no attribute 'read_chunks'"):

        class Invented(Quick):
            def read_chunks(self):
                return []
