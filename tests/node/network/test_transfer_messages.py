"""Bulk requests and answers: what is asked is what is heard, and nothing is longer than it may."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.gossip.chunks.chunks import chunk_count
from shoal.gossip.chunks.tree import CHUNK_BYTES
from shoal.node.common.errors import PeerError
from shoal.node.network.transfer_messages import (
    Description,
    FilePieces,
    GenesisParts,
    HeldChunks,
    Want,
    WantChunk,
    WantDelta,
    WantDeltaLog,
    WantDescription,
    WantFile,
    WantGenesis,
    WantHoldings,
    make_description,
    make_fetch,
    make_genesis_header,
    make_holdings,
    parse_description,
    parse_fetch,
    parse_genesis_header,
    parse_holdings,
)
from shoal.proto import mesh_pb2

ids = st.binary(min_size=32, max_size=32)
heights = st.integers(1, 2**62)
wants = st.one_of(
    st.builds(WantDelta, st.tuples(ids, heights, st.one_of(st.just(b""), ids))),
    st.builds(WantDescription, st.integers(0, 2**62)),
    st.builds(WantChunk, st.integers(0, 2**62), ids),
    st.builds(WantDeltaLog, heights),
    st.builds(WantHoldings, st.integers(0, 2**62)),
    st.just(WantGenesis()),
    st.builds(WantFile, ids.map(bytes.hex), st.text(max_size=50)),
)


@given(want=wants)
def test_what_is_asked_is_what_is_heard(want: Want) -> None:
    request = make_fetch(bytes(32), want).SerializeToString()
    assert parse_fetch(mesh_pb2.FetchRequest.FromString(request)) == want


@st.composite
def descriptions(draw: st.DrawFn) -> Description:
    anchor_bytes = draw(st.integers(1, 4 * CHUNK_BYTES))
    count = chunk_count(anchor_bytes)
    return Description(
        draw(heights),
        draw(st.binary(max_size=50)),
        draw(st.binary(max_size=50)),
        draw(st.binary(max_size=50)),
        anchor_bytes,
        tuple(draw(st.lists(ids, min_size=count, max_size=count))),
        b"",
    )


@given(described=descriptions())
def test_a_description_arrives_as_it_was(described: Description) -> None:
    message = mesh_pb2.Chunk.FromString(make_description(described).SerializeToString())
    assert parse_description(message) == (described, 0)


@given(addresses=st.lists(ids, max_size=40, unique=True), log=st.booleans(), data=st.data())
def test_holdings_arrive_as_they_were(
    addresses: list[bytes], log: bool, data: st.DataObject
) -> None:
    held = frozenset(each for each in addresses if data.draw(st.booleans()))
    message = make_holdings(HeldChunks(held, log), addresses)
    assert parse_holdings(message, addresses) == HeldChunks(held, log)


@given(sizes=st.lists(st.integers(1, 4 * CHUNK_BYTES), max_size=3), data=st.data())
def test_a_genesis_says_which_pieces_its_tokenizer_has(
    sizes: list[int], data: st.DataObject
) -> None:
    pieces = {}
    for number, size in enumerate(sizes):
        count = chunk_count(size)
        addresses = data.draw(st.lists(ids, min_size=count, max_size=count))
        pieces[f"{number}.json"] = FilePieces(size, tuple(addresses))
    parts = GenesisParts(b"{}", FilePieces(4, (bytes(32),)), {"empty": FilePieces(), **pieces})
    message = mesh_pb2.Chunk.FromString(make_genesis_header(parts).SerializeToString())
    assert parse_genesis_header(message) == parts


@pytest.mark.parametrize(("size", "pieces"), [(CHUNK_BYTES + 1, 1), (1, 2), ((64 << 20) + 1, 65)])
def test_a_file_that_is_too_long_or_of_other_pieces_is_refused(size: int, pieces: int) -> None:
    file = mesh_pb2.NamedFile(name="a", size=size, addresses=bytes(32 * pieces))
    with pytest.raises(PeerError):
        parse_genesis_header(mesh_pb2.Chunk(genesis=mesh_pb2.GenesisHeader(files=[file])))


@pytest.mark.parametrize(("size", "pieces"), [(1, 0), (1, 2), ((32 << 30) + 1, 32769)])
def test_weights_that_are_too_long_or_of_other_pieces_are_refused(size: int, pieces: int) -> None:
    genesis = mesh_pb2.GenesisHeader(anchor_bytes=size, anchor_addresses=bytes(32 * pieces))
    with pytest.raises(PeerError):
        parse_genesis_header(mesh_pb2.Chunk(genesis=genesis))


def header(**changes: object) -> mesh_pb2.Chunk:
    fields: dict[str, object] = {"height": 1, "anchor_bytes": 100, "addresses": bytes(32)}
    return mesh_pb2.Chunk(checkpoint=mesh_pb2.CheckpointHeader(**{**fields, **changes}))  # type: ignore[arg-type]


def test_the_header_that_the_refused_ones_differ_from_is_accepted() -> None:
    described, epochs_bytes = parse_description(header())
    assert (described.addresses, epochs_bytes) == ((bytes(32),), 0)


@pytest.mark.parametrize(
    "message",
    [
        mesh_pb2.Chunk(data=b"no header"),
        header(height=0),
        header(height=2**63),
        header(anchor_bytes=0, addresses=b""),
        header(anchor_bytes=CHUNK_BYTES + 1),
        header(addresses=bytes(33)),
        header(addresses=bytes(64)),
        header(anchor_bytes=2**63, addresses=bytes(32)),
        header(operation=bytes(384 * 1024 + 1)),
        header(certificate=bytes(4097)),
        header(epochs_bytes=(4 << 20) + 1),
        header(anchor_bytes=32769 * CHUNK_BYTES, addresses=bytes(32 * 32769)),
    ],
)
def test_what_no_checkpoint_can_look_like_is_refused(message: mesh_pb2.Chunk) -> None:
    with pytest.raises(PeerError):
        parse_description(message)


@pytest.mark.parametrize("bitmap", [b"", bytes(1), bytes(3), bytes(1000)])
def test_a_bitmap_of_another_length_is_refused(bitmap: bytes) -> None:
    message = mesh_pb2.Chunk(holdings=mesh_pb2.Holdings(bitmap=bitmap))
    with pytest.raises(PeerError):
        parse_holdings(message, [bytes([number]) * 32 for number in range(9)])
