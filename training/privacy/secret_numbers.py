"""Random numbers that nobody can predict or repeat, for privacy.

The stream cipher ChaCha20 makes them, with a key of the operating system that is never stored.
Noise that followed from a seed could be subtracted by whoever knows it.
"""

import os

import numpy as np
import numpy.typing as npt
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20

# Numbers to make at a time.
PIECE = 1 << 18
# A key is good for 256 GiB, and a new one costs nothing.
KEY_BYTES = 32 << 20


class SecretNumbers:
    """A stream of random numbers."""

    def __init__(self) -> None:
        self._renew()

    def _renew(self) -> None:
        self._cipher = Cipher(ChaCha20(os.urandom(32), bytes(16)), mode=None).encryptor()
        self._left = KEY_BYTES

    def uniform(self, count: int) -> npt.NDArray[np.float64]:
        """Return numbers from 0 to below 1."""
        if 8 * count > self._left:
            self._renew()
        self._left -= 8 * count
        words = np.frombuffer(self._cipher.update(bytes(8 * count)), np.uint64)
        # As many bits as a float64 has.
        return (words >> np.uint64(11)).astype(np.float64) * 2.0**-53

    def normal(self, count: int) -> npt.NDArray[np.float32]:
        """Return normally distributed numbers, of mean 0 and variance 1."""
        found = np.empty(count, np.float32)
        for start in range(0, count, PIECE):
            part = found[start : start + PIECE]
            half = (len(part) + 1) // 2
            # Box and Muller (1958). The first factor is never the logarithm of 0.
            length = np.sqrt(-2 * np.log1p(-self.uniform(half)))
            angle = 2 * np.pi * self.uniform(half)
            part[:half] = length * np.cos(angle)
            part[half:] = (length * np.sin(angle))[: len(part) - half]
        return found

    def draw(self, count: int, rate: float) -> npt.NDArray[np.int64]:
        """Return numbers below `count`, each taken with probability `rate`."""
        return np.flatnonzero(self.uniform(count) < rate)
