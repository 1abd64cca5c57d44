"""One site's part in one sum of an analysis: a signed vector of integers modulo 2^64. No I/O.

With secure aggregation, each pair of sites adds and subtracts one mask. The masks cancel only in
the sum over all sites of the job, so a smaller set of sites can never be summed.
"""

import hashlib
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from shoal.analysis.query import LENGTH_MAX
from shoal.gossip.masking.ciphers import derived_key, key_stream
from shoal.node.common.errors import PeerError
from shoal.node.identity.identity import SIGNATURE_BYTES, Identity, verify

DOMAIN, MASK_DOMAIN = b"SHOAL-SUMMAND\x01", b"SHOAL-SUMMAND-MASK\x01"
VALUES_MAX, SUMS_MAX = LENGTH_MAX, 1000
BYTES_MAX = SIGNATURE_BYTES + 8 * VALUES_MAX


def file_name(number: int, place: int) -> str:
    """Return where a job's directory keeps the summand of the site at this place."""
    return f"sums/{number}-{place}"


class Sum(NamedTuple):
    """A sum of a job: the id of its start record, its sites in order, its number and its query."""

    start: bytes
    sites: Sequence[bytes]
    number: int
    query: bytes

    @property
    def _label(self) -> bytes:
        return self.start + self.number.to_bytes(4, "big") + hashlib.sha256(self.query).digest()

    def summand(self, identity: Identity, values: NDArray[np.int64], *, is_masked: bool) -> bytes:
        """Return a site's signed part. A site must never send two different ones for one sum."""
        words, me = values.astype("<i8").view("<u8"), identity.node_id
        for other in {*self.sites} - {me} if is_masked else ():
            key = derived_key(identity.shared_with(other), MASK_DOMAIN + self._label)
            mask = key_stream(key, words.nbytes).view("<u8")
            words = words + mask if me < other else words - mask
        data = words.astype("<u8").tobytes()
        return identity.sign(self._signed_bytes(data)) + data

    def _signed_bytes(self, data: bytes) -> bytes:
        return DOMAIN + self._label + hashlib.sha256(data).digest()

    def total(self, summands: Sequence[bytes], length: int) -> NDArray[np.int64]:
        """Add all sites' parts. Raises PeerError, whose reason is the id of the site at fault."""
        words = np.zeros(length, "<u8")
        for site, summand in zip(self.sites, summands, strict=True):
            signature, data = summand[:SIGNATURE_BYTES], summand[SIGNATURE_BYTES:]
            if len(data) != words.nbytes or not verify(site, self._signed_bytes(data), signature):
                raise PeerError(site.hex(), f"its part of sum {self.number} is not for this query")
            words += np.frombuffer(data, "<u8")
        return words.view("<i8").astype(np.int64)
