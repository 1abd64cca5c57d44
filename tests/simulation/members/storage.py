"""A member's disk, which outlives its processes, behind the methods of `Database`."""

from dataclasses import dataclass, field
from pathlib import Path


@dataclass
class File:
    """Stands in for a Path."""

    files: dict
    name: str

    def read_bytes(self):
        if self.name not in self.files:
            raise FileNotFoundError(self.name)
        return self.files[self.name]

    def write_durably(self, data, *, private):
        self.files[self.name] = data

    def unlink(self, *, missing_ok):
        self.files.pop(self.name, None)


@dataclass
class Disk:
    rows: dict = field(default_factory=dict)
    meta: dict = field(default_factory=dict)
    # (member, sequence, id) -> the delta, and the height that settled it
    deltas: dict = field(default_factory=dict)
    cuts: dict = field(default_factory=dict)
    # height -> the certified checkpoint and its outcome
    checkpoints: dict = field(default_factory=dict)
    files: dict = field(default_factory=dict)

    def copy(self):
        return Disk(*map(dict, vars(self).values()))

    def __truediv__(self, name):
        return File(self.files, name)

    def blob(self, member, sequence, delta_id):
        fitting = (key for key in self.deltas if key[:2] == (member, sequence))
        found = self.deltas.get((member, sequence, delta_id) if delta_id else next(fitting, None))
        return found and found[0].blob


class SimulatedDatabase:
    """transact: does something to the disk in its turn, unless the process has crashed by then."""

    directory = Path("simulated")

    def __init__(self, disk, transact, on_delta):
        self._disk, self._transact, self._on_delta = disk, transact, on_delta
        self._noted = {}

    def note(self, key, value):
        self._noted[key] = value

    async def persist(self, rows):
        def write():
            self._disk.meta.update(self._noted)
            # Deleted ones stay as None, for the auditor.
            self._disk.rows.update(rows)

        await self._transact(write)

    async def get_meta(self, key):
        return await self._transact(lambda: self._disk.meta.get(key))

    async def put_meta(self, key, value):
        self._noted.pop(key, None)
        await self._transact(lambda: self._disk.meta.update({key: value}))

    async def put_deltas(self, deltas, *, own=False):
        def write():
            for delta in deltas:
                self._insert(delta)
                if own:
                    self._disk.meta["sequence"] = delta.sequence

        await self._transact(write)

    def _insert(self, delta, settled=0):
        key = (delta.member, delta.sequence, delta.delta_id)
        if settled or key not in self._disk.deltas:
            self._disk.deltas[key] = (delta, settled)
        self._on_delta(delta)

    async def sync(self):
        """Every simulated write is durable."""

    async def get_deltas(self, references):
        blob = self._disk.blob
        return await self._transact(lambda: [blob(*each) for each in references], reads=True)

    async def newest_delta(self, member, size):
        newest = max((key for key in self._disk.deltas if key[0] == member), default=None)
        return self._disk.blob(*newest)[:size] if newest else b""

    async def unsettled_deltas(self):
        return [delta for _, (delta, settled) in sorted(self._disk.deltas.items()) if not settled]

    async def settle_deltas(self, delta_ids, height, keep_from, new=()):
        delta_ids = set(delta_ids)

        def write():
            for key, (delta, settled) in [*self._disk.deltas.items()]:
                if delta.delta_id in delta_ids:
                    self._disk.deltas[key] = (delta, height)
                elif 0 < settled < keep_from:
                    del self._disk.deltas[key]
            for delta in new:
                self._insert(delta, height)

        await self._transact(write)

    async def put_cut(self, height, *stored):
        await self._transact(lambda: self._disk.cuts.update({height: (height, *stored)}))

    async def cuts(self, first, last):
        cuts = self._disk.cuts
        return await self._transact(
            lambda: [cuts[height] for height in range(first, last + 1) if height in cuts],
            reads=True,
        )
