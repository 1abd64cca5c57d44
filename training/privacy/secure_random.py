"""Cryptographically secure random numbers for DP-SGD.

They come from the ChaCha20 stream cipher, with a key from the operating system that is never
stored. Seeded noise could be subtracted by anyone who knows the seed.
"""

import os

import numpy as np
import numpy.typing as npt
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20

# The number of values generated at a time.
PIECE = 1 << 18
# A key is safe for 256 GiB, but rekeying much earlier costs nothing.
KEY_BYTES = 32 << 20


class SecureRandom:
    """A stream of random numbers."""

    def __init__(self) -> None:
        self._renew()

    def _renew(self) -> None:
        self._cipher = Cipher(ChaCha20(os.urandom(32), bytes(16)), mode=None).encryptor()
        self._left = KEY_BYTES

    def uniform(self, count: int) -> npt.NDArray[np.float64]:
        """Return uniform samples from [0, 1)."""
        if 8 * count > self._left:
            self._renew()
        self._left -= 8 * count
        words = np.frombuffer(self._cipher.update(bytes(8 * count)), np.uint64)
        # Keep 53 bits, the precision of a float64.
        return (words >> np.uint64(11)).astype(np.float64) * 2.0**-53

    def normal(self, count: int) -> npt.NDArray[np.float32]:
        """Return samples from the standard normal distribution."""
        found = np.empty(count, np.float32)
        for start in range(0, count, PIECE):
            part = found[start : start + PIECE]
            half = (len(part) + 1) // 2
            # The Box-Muller transform (1958). log1p(-u) never takes the logarithm of 0.
            length = np.sqrt(-2 * np.log1p(-self.uniform(half)))
            angle = 2 * np.pi * self.uniform(half)
            part[:half] = length * np.cos(angle)
            part[half:] = (length * np.sin(angle))[: len(part) - half]
        return found

    def draw(self, count: int, rate: float) -> npt.NDArray[np.int64]:
        """Return the indices below `count`, each included independently with probability `rate`."""
        return np.flatnonzero(self.uniform(count) < rate)
