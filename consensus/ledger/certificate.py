"""Certificates: a quorum's signatures over one vote, which anyone can check.

One object serves five purposes: prepared (kind PREPARE), committed, stable, attested, ready. The
primary sends no PREPARE, because its PRE-PREPARE signs the same digest. So a prepared certificate
holds signatures of two kinds.

The bitmap says who signed; the signatures follow in ascending order of index. Verification checks
ranges before it uses an index and counts distinct bits, never signatures (CometBFT ASA-2024-011,
GHSA-hrhf-2vcr-ghch).
"""

import struct
from collections.abc import Iterable
from dataclasses import dataclass

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.fields import SIGNATURE_BYTES, Reader
from shoal.consensus.ledger.validators import Validators, Verifier, Verify
from shoal.consensus.ledger.votes import Vote, VoteKind, vote_bytes
from shoal.consensus.quorum import VALIDATORS_MAX

_HEADER = struct.Struct(">BQQQ32sI")
CERTIFIED_KINDS = (
    VoteKind.PREPARE,
    VoteKind.COMMIT,
    VoteKind.STABLE,
    VoteKind.ATTEST,
    VoteKind.READY,
)


@dataclass(frozen=True, slots=True)
class Certificate:
    """Signatures of `signers` (ascending validator indices), in the same order, over one digest."""

    kind: VoteKind
    epoch: int
    view: int
    sequence: int
    digest: bytes
    signers: tuple[int, ...]
    signatures: tuple[bytes, ...]

    @property
    def bitmap(self) -> int:
        return sum(1 << signer for signer in self.signers)

    def to_bytes(self) -> bytes:
        header = _HEADER.pack(
            self.kind, self.epoch, self.view, self.sequence, self.digest, self.bitmap
        )
        return header + b"".join(self.signatures)


def read_certificate(reader: Reader) -> Certificate:
    """Read one certificate; raises ConsensusError for an invalid kind or bitmap."""
    kind, epoch, view, sequence, digest, bitmap = reader.unpack(_HEADER)
    if kind not in CERTIFIED_KINDS:
        raise ConsensusError(
            "bad-certificate-kind", f"votes of type {kind} cannot form a certificate"
        )
    if bitmap >> VALIDATORS_MAX:
        raise ConsensusError(
            "bad-bitmap",
            f"the certificate's list of signers (bitmap {hex(bitmap)}) names more validators than "
            "a mesh can have",
        )
    signers = tuple(index for index in range(VALIDATORS_MAX) if bitmap >> index & 1)
    signatures = tuple(reader.take(SIGNATURE_BYTES) for _ in signers)
    return Certificate(VoteKind(kind), epoch, view, sequence, digest, signers, signatures)


def parse_certificate(data: bytes) -> Certificate:
    """Decode a certificate, the inverse of `to_bytes`; raises ConsensusError."""
    reader = Reader(data)
    certificate = read_certificate(reader)
    reader.end()
    return certificate


def certify(kind: VoteKind, votes: Iterable[Vote]) -> Certificate:
    """Put votes that agree in everything but their signer into one certificate."""
    by_signer = {vote.signer: vote for vote in votes}
    signers = tuple(sorted(by_signer))
    first = by_signer[signers[0]]
    return Certificate(
        kind=kind,
        epoch=first.epoch,
        view=first.view,
        sequence=first.sequence,
        digest=first.digest,
        signers=signers,
        signatures=tuple(by_signer[signer].signature for signer in signers),
    )


def possible_proposers(certificate: Certificate, validators: Validators) -> list[int]:
    """The validators whose PRE-PREPARE a prepared certificate may hold.

    A new operation is proposed by the primary whose turn it is at that sequence, and one that a
    NEW-VIEW carries over by the validator that starts the view. Which of the two it was does not
    matter for safety, since each backup prepares one digest per view and sequence.
    """
    view, sequence = certificate.view, certificate.sequence
    either = {validators.primary(view, sequence), validators.leader(view)}
    return sorted(either & set(certificate.signers))


def _check_signatures(
    certificate: Certificate, verifier: Verifier, proposer: int | None = None
) -> None:
    for signer, signature in zip(certificate.signers, certificate.signatures, strict=True):
        message = vote_bytes(
            VoteKind.PRE_PREPARE if signer == proposer else certificate.kind,
            mesh_id=verifier.validators.mesh_id,
            epoch=certificate.epoch,
            view=certificate.view,
            sequence=certificate.sequence,
            digest=certificate.digest,
        )
        if not verifier.check(signer, message, signature):
            raise ConsensusError(
                "bad-signature", f"the certificate has an invalid signature from validator {signer}"
            )


def _check_prepared(certificate: Certificate, verifier: Verifier) -> None:
    proposers = possible_proposers(certificate, verifier.validators)
    if not proposers:
        raise ConsensusError(
            "no-pre-prepare",
            "the certificate of PREPARE votes lacks the signature of the consensus leader that "
            "made the proposal",
        )
    for proposer in proposers:
        try:
            _check_signatures(certificate, verifier, proposer)
            return
        except ConsensusError:
            if proposer == proposers[-1]:
                raise


def check_certificate(certificate: Certificate, verifier: Verifier) -> None:
    """Raise ConsensusError unless a quorum of the epoch that it names signed this very vote."""
    validators = verifier.validators
    signers = certificate.signers
    if certificate.epoch != validators.epoch:
        raise ConsensusError(
            "wrong-epoch",
            f"the certificate was signed in validator epoch {certificate.epoch}, which is not the "
            "expected one",
        )
    if len(certificate.signatures) != len(signers) or list(signers) != sorted(set(signers)):
        raise ConsensusError(
            "bad-bitmap",
            "the certificate's signers are repeated or unsorted, or do not match its signatures",
        )
    if not signers or signers[0] < 0 or signers[-1] >= validators.n:
        raise ConsensusError(
            "unknown-signer", "the certificate names a signer that is not a validator"
        )
    if len(signers) < validators.quorum:
        raise ConsensusError(
            "no-quorum",
            f"the certificate has {len(signers)} signatures, but {validators.quorum} are needed",
        )
    if certificate.kind in (VoteKind.STABLE, VoteKind.READY) and certificate.view != 0:
        raise ConsensusError(
            "stable-has-no-view",
            "a certificate for a ledger snapshot or for the start of a validator epoch must have "
            "0 in its view field",
        )
    if certificate.kind is VoteKind.PREPARE:
        _check_prepared(certificate, verifier)
    else:
        _check_signatures(certificate, verifier)


def verify_certificate(certificate: Certificate, validators: Validators, verify: Verify) -> None:
    """Check a certificate without a Verifier at hand; raises ConsensusError."""
    check_certificate(certificate, Verifier(validators, verify))
