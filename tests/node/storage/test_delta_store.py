"""The cache of deltas is bounded, loses none, and never returns another than the one named."""

import asyncio
from functools import partial

from shoal.gossip.delta import Delta, make_delta
from shoal.node.storage.database import Database
from shoal.node.storage.delta_store import (
    LARGEST_BYTES,
    RECENT_BYTES,
    RETAINED_HEIGHTS,
    DeltaStore,
)
from shoal.node.storage.frame_files import OWN_FILE_BYTES_MIN, FrameFiles


def delta(sequence, frame=b"frame"):
    return make_delta(
        frame,
        mesh_id=bytes(32),
        sender=bytes(32),
        sequence=sequence,
        height=0,
        steps=1,
        tokens=1,
        sign=lambda data: bytes(64),
    )


def names(*deltas):
    return [each.header.reference for each in deltas]


def with_store(tmp_path, story):
    async def run():
        database = Database(tmp_path / "safety.db")
        try:
            parse = partial(Delta.from_bytes, frame_bytes_max=RECENT_BYTES)
            await story(DeltaStore(database, parse), database)
        finally:
            await database.close()

    asyncio.run(run())


def test_a_rival_under_the_same_number_is_left_to_the_database(tmp_path):
    first, rival = delta(1), delta(1, b"rival")

    async def story(store, database):
        for each in (first, rival):
            await store.put(each, may_wait=True)
        assert store.cached(first.header.reference._replace(delta_id=b"")) is first
        assert store.cached(rival.header.reference) is None
        assert await store.load(names(rival, delta(2), first)) == [rival, None, first]

    with_store(tmp_path, story)


def test_a_file_whose_row_waits_is_kept_found_and_listed_by_a_sync(tmp_path):
    kept, found, synced = (delta(number, bytes(OWN_FILE_BYTES_MIN)) for number in (1, 2, 3))

    async def story(store, database):
        store.files = FrameFiles(tmp_path / "deltas")
        await store.put(kept, may_wait=True)
        await store.remove_old_files()
        assert store.files.read(kept.header.id) is not None
        await store.put(found, may_wait=True)
        (loaded,) = await store.load([found.header.reference._replace(delta_id=b"")])
        assert loaded.header == found.header
        await store.put(synced, may_wait=True)
        await store.sync()
        assert synced.header.id in await database.delta_ids()

    with_store(tmp_path, story)


def test_it_keeps_the_newest_that_fit_in_memory_and_writes_the_others(tmp_path):
    small = [delta(number, bytes(LARGEST_BYTES)) for number in range(1, 50)]
    deltas = [*small, delta(50, bytes(LARGEST_BYTES + 1))]

    async def story(store, database):
        for each in deltas:
            await store.put(each, may_wait=True)
        kept = [each for each in deltas if store.cached(each.header.reference)]
        assert kept == small[-len(kept) :]
        assert RECENT_BYTES / 2 < len(kept) * LARGEST_BYTES <= RECENT_BYTES
        assert await store.blobs(names(*deltas)) == [each.to_bytes() for each in deltas]

    with_store(tmp_path, story)


def test_a_delta_waits_for_its_cut_or_an_attestation_unless_it_is_the_nodes_own(tmp_path):
    own, settled, pending = delta(1), delta(2), delta(3)

    async def story(store, database):
        async def on_disk():
            return [*map(bool, await database.get_deltas(names(own, settled, pending)))]

        for each in (own, settled, pending):
            await store.put(each, own=each is own, may_wait=True)
        assert await on_disk() == [True, False, False]
        await store.settle([own.header.id, settled.header.id], 1, retain=True)
        assert await on_disk() == [True, True, False]
        await store.sync()
        assert [each.sequence for each in await database.unsettled_deltas()] == [3]
        await store.settle([], 2 + RETAINED_HEIGHTS, retain=True)
        assert await on_disk() == [False, False, True]

    with_store(tmp_path, story)


def test_a_cut_that_is_not_retained_stays_in_memory_for_its_checkpoint(tmp_path):
    async def story(store, database):
        await store.put(settled := delta(1), may_wait=True)
        await store.settle([settled.header.id], 1, retain=False)
        for number in range(2, 50):
            await store.put(delta(number, bytes(LARGEST_BYTES)), may_wait=True)
        assert await store.load(names(settled)) == [settled]
        await store.settle([], 2, retain=False)
        assert await store.load(names(settled)) == [None]

    with_store(tmp_path, story)


def test_a_restarted_member_learns_of_its_delta_that_is_only_in_memory(tmp_path):
    async def story(store, database):
        await store.put(delta(6))
        await store.put(newest := delta(7), may_wait=True)
        assert await store.newest_header(bytes(32)) == newest.header.to_bytes() + newest.signature

    with_store(tmp_path, story)
