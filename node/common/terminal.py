"""Helpers for terminal output, shared by all views and independent of Shoal."""

from rich import box
from rich.console import Console, Group, RenderableType
from rich.segment import Segment, Segments
from rich.table import Table
from rich.text import Text

PLAIN_WIDTH = 120


def make_console() -> Console:
    """A console that uses a wide layout if the output is not a terminal."""
    console = Console(highlight=False, soft_wrap=False)
    if not console.is_terminal:
        console.width = PLAIN_WIDTH
    return console


def fitted(view: RenderableType, console: Console) -> RenderableType:
    """Cut a view to the height of the screen, with a note about the omitted lines."""
    lines = console.render_lines(view, pad=False)
    if len(lines) <= console.height:
        return view
    height = console.height - 1
    kept = [each for line in lines[:height] for each in (*line, Segment.line())]
    note = f"{len(lines) - height} more lines: make the window taller, or omit --watch"
    return Group(Segments(kept), Text(note, style="dim"))


def printable(text: str) -> str:
    """Remove escape sequences and control characters from another machine's text."""
    return "".join(
        each if each.isprintable() or each in "\n\t" else "\N{REPLACEMENT CHARACTER}"
        for each in text
    )


def size(count: float) -> str:
    """Format a size in bytes with a decimal unit."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 1000:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1000
    return f"{count:.1f} TB"


def duration(seconds: float) -> str:
    """Format as 1 h 02 min, 3 min 05 s or 12 s."""
    whole = int(seconds)
    hours, minutes = divmod(whole // 60, 60)
    if hours:
        return f"{hours} h {minutes:02d} min"
    return f"{minutes} min {whole % 60:02d} s" if minutes else f"{whole} s"


def loss(value: float) -> str:
    """Format a loss, or a dash if there is none yet."""
    return f"{value:.3f}" if value else "-"


def new_table(title: str = "") -> Table:
    """A table in the common style."""
    return Table(
        title=title,
        title_justify="left",
        title_style="bold",
        min_width=len(title),
        box=box.SIMPLE_HEAD,
        show_edge=False,
        pad_edge=False,
    )


def counted(count: int, noun: str) -> str:
    """Return a count with its noun, as in "1 member" and "1,200 members"."""
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"
