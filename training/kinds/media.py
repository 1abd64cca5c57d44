"""Pictures by Pillow and sound by FFmpeg, from a file or its bytes. Both raise ValueError."""

import importlib
import io
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray

from shoal.training.errors import TrainingError

PICTURES = (".png", ".jpg", ".jpeg", ".webp", ".bmp", ".gif", ".tif", ".tiff")
SOUNDS = (".wav", ".flac", ".mp3", ".m4a", ".ogg", ".opus", ".webm")
PIXELS_MAX = 64_000_000
# Others run programs (EPS), or name further files and addresses to read (playlists).
_PICTURE_FORMATS = ("PNG", "JPEG", "WEBP", "BMP", "GIF", "TIFF")
_SOUND_FORMATS = "wav,flac,mp3,mov,ogg,matroska"
Medium = Path | bytes


def library(name: str) -> Any:
    """Import a module of the extra; raises TrainingError."""
    try:
        return importlib.import_module(name)
    except ImportError:
        raise TrainingError(
            f"this needs {name}; pip install '.[tasks]' in a clone of Shoal"
        ) from None


def picture(medium: Medium) -> Any:
    """As a person sees it, in RGB: upright, on white, and in eight bits."""
    image = library("PIL.Image")
    try:
        with _opened(medium) as file, image.open(file, formats=_PICTURE_FORMATS) as found:
            if found.width * found.height > PIXELS_MAX:
                raise ValueError(f"a picture of more than {PIXELS_MAX:,} pixels")
            upright = library("PIL.ImageOps").exif_transpose(found)
    except (OSError, SyntaxError, image.DecompressionBombError):
        raise ValueError("no picture that can be read") from None
    if upright.mode[0] in "IF":
        # Pillow would make all but the darkest of an X-ray white.
        values = np.asarray(upright, np.float32).clip(0)
        upright = image.fromarray((values * 255 / (values.max() or 1)).astype(np.uint8))
    white = image.new("RGBA", upright.size, "white")
    return image.alpha_composite(white, upright.convert("RGBA")).convert("RGB")


def sound(medium: Medium, rate: int, longest_s: float) -> NDArray[np.float32]:
    """One channel with `rate` samples a second."""
    av = library("av")
    resampler, parts, count = av.AudioResampler("flt", "mono", rate), [], 0
    try:
        with (
            _opened(medium) as file,
            av.open(file, "r", options={"format_whitelist": _SOUND_FORMATS}) as found,
        ):
            for frame in chain(found.decode(audio=0), [None]):
                for part in resampler.resample(frame):
                    parts.append(part.to_ndarray()[0])
                    count += part.samples
                if count > longest_s * rate:
                    raise ValueError(f"a recording of more than {longest_s:g} seconds")
    except (av.FFmpegError, IndexError, OSError):
        parts = []
    if not parts:
        raise ValueError("no recording that can be read")
    return np.concatenate(parts)


def cut_at_pauses(samples: NDArray[np.float32], most: int) -> Iterator[NDArray[np.float32]]:
    """Parts of up to so many samples; each ends in the quietest hundredth of its second half."""
    step = most // 100
    while len(samples) > most:
        loudness = np.abs(samples[50 * step : 100 * step]).reshape(-1, step).sum(1)
        part, samples = np.split(samples, [int((50.5 + loudness.argmin()) * step)])
        yield part
    yield samples


def _opened(medium: Medium) -> BinaryIO:
    try:
        return io.BytesIO(medium) if isinstance(medium, bytes) else medium.open("rb")
    except OSError as error:
        raise ValueError(f"{error.filename}: {error.strerror}") from None
