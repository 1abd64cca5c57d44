"""Structured logging: one line per event, as text on a terminal and as JSON elsewhere."""

import logging
import os
import sys
from typing import Literal

import structlog

Format = Literal["auto", "json", "console"]


def configure_logging(*, level: str, output_format: Format, node: str) -> None:
    """Log to stderr: coloured text on a terminal, JSON elsewhere unless configured."""
    as_json = output_format == "json" or (output_format == "auto" and not sys.stderr.isatty())
    renderer: structlog.typing.Processor = (
        structlog.processors.JSONRenderer()
        if as_json
        else structlog.dev.ConsoleRenderer(colors=_is_coloured())
    )
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            renderer,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(getattr(logging, level.upper())),
        # One write for each line, since several nodes may share the stream.
        logger_factory=structlog.WriteLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )
    structlog.contextvars.bind_contextvars(node=node)


def _is_coloured() -> bool:
    """Decide as rich does for all other output."""
    dumb = os.environ.get("TERM", "") in ("dumb", "unknown")
    return sys.stderr.isatty() and not dumb and not os.environ.get("NO_COLOR")
