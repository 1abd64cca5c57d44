"""Background tasks wake once for each burst of changes, and miss none."""

import asyncio

from shoal.node.common.signals import Signal, Watch, scaled


async def wakes(watch):
    waiting = asyncio.create_task(watch.wait())
    for _ in range(5):
        await asyncio.sleep(0)
    return not waiting.cancel()


def test_changes_before_a_wait_wake_each_watch_once():
    async def story():
        one, other = Signal(), Signal()
        watches = Watch(one, other), Watch(other)
        assert not await wakes(watches[0])
        one.notify()
        other.notify()
        assert [await wakes(each) for each in watches * 2] == [True, True, False, False]
        await watches[0].wait(0)

    asyncio.run(story())


def test_an_equal_value_is_no_change():
    async def story():
        watch, woken = Watch(signal := Signal()), []
        for value in (1, 1, 2):
            signal.update(value)
            woken.append(await wakes(watch))
        assert woken == [True, False, True]

    asyncio.run(story())


def test_intervals_grow_only_beyond_a_small_mesh():
    assert [scaled(5, members) for members in (0, 16, 160)] == [5, 5, 50]
