"""What was read from a data source, and why files were skipped."""

from dataclasses import dataclass, field


@dataclass(slots=True)
class ReadingReport:
    """How many files were read, and which were skipped or read in an unexpected way."""

    files: int = 0
    # The reason by file. For skipped rows it includes their number.
    left_out: dict[str, str] = field(default_factory=dict)
    notes: dict[str, str] = field(default_factory=dict)
    # What one record is, in the words of records.py.
    units: set[str] = field(default_factory=set)

    def note(self, file: object, text: str) -> None:
        """Add to the notes on a file."""
        if text not in (earlier := self.notes.get(str(file), "")):
            self.notes[str(file)] = f"{earlier}; {text}" if earlier else text


class Unreadable(Exception):
    """A file has no readable content; the message gives the reason."""


class NoColumns(Unreadable):
    """A table has no usable column; the message lists its columns."""
