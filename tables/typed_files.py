"""Read the files that declare their types: Parquet, Arrow and workbooks."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from shoal.tables.cells import Cells, Part, cells_of_arrow
from shoal.tables.grid import Reading
from shoal.tables.spelling import tidy
from shoal.tables.table import Integers


def parquet_parts(path: Path, reading: Reading) -> list[Part]:
    """Return the table in a Parquet file."""
    from pyarrow import parquet

    schema = parquet.read_schema(path)

    def read(places: Sequence[int]) -> tuple[Integers, list[Cells]]:
        with parquet.ParquetFile(path) as file:
            names = [schema.names[each] for each in places]
            table = file.read([*dict.fromkeys(names)], use_threads=False)
            lines = np.arange(1, file.metadata.num_rows + 1)
        return lines, [cells_of_arrow(table[name]) for name in names]

    return [Part(str(path), [*map(tidy, schema.names)], read)]
