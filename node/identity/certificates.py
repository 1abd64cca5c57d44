"""Certificates: a node's Ed25519 identity is the certificate authority of its own TLS leaf.

gRPC refuses Ed25519 keys in TLS, but accepts an Ed25519 authority above a P-256 leaf. The
authority's certificate follows from the node id alone, so each side builds it and it is never sent.
Its signature is not checked: it is trusted because it is in the list of roots.

Each authority is constrained to one name, `<id>.mesh`; the handshake refuses a leaf for another
name.
"""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import lru_cache

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from shoal.node.common.errors import PeerError
from shoal.node.identity.identity import Identity, id_text, parse_id_text, verify

LEAF_LIFETIME_S = 24 * 3600.0
# Leaves start in the past, for peers whose clocks are behind this one.
BACKDATED_S = 3600.0
# The share of its lifetime after which a leaf is replaced.
ROTATE_AFTER = 2 / 3
# Anchors are rebuilt on demand; this many are cached.
_ANCHORS_KEPT = 4096
_LEAVES_KEPT = 1024
# Errors for bytes that are not a certificate, or for one that no node issues.
_UNREADABLE = (
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.ExtensionNotFound,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)
_USAGES = (
    "digital_signature",
    "content_commitment",
    "key_encipherment",
    "data_encipherment",
    "key_agreement",
    "key_cert_sign",
    "crl_sign",
    "encipher_only",
    "decipher_only",
)
# An anchor needs some signature, but nobody checks it.
_NOBODY = Ed25519PrivateKey.generate()


def host_name(node_id: bytes) -> str:
    """The name in a node's leaf, which clients require."""
    return f"{id_text(node_id)}.mesh"


def _name(node_id: bytes) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, id_text(node_id))])


def _only(usage: str) -> x509.KeyUsage:
    return x509.KeyUsage(**{each: each == usage for each in _USAGES})


@lru_cache(maxsize=_ANCHORS_KEPT)
def trust_anchor(node_id: bytes) -> bytes:
    """Return a certificate, as PEM, under which only leaves of this node are valid.

    Raises ValueError if the id is not an Ed25519 public key.
    """
    certificate = (
        x509.CertificateBuilder()
        .subject_name(_name(node_id))
        .issuer_name(_name(node_id))
        .public_key(Ed25519PublicKey.from_public_bytes(node_id))
        .serial_number(1)
        .not_valid_before(datetime(2020, 1, 1, tzinfo=UTC))
        .not_valid_after(datetime(9999, 12, 31, tzinfo=UTC))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_only("key_cert_sign"), critical=True)
        .add_extension(
            x509.NameConstraints([x509.DNSName(host_name(node_id))], None), critical=True
        )
        .sign(_NOBODY, None)
    )
    return certificate.public_bytes(Encoding.PEM)


@dataclass(frozen=True, slots=True)
class Leaf:
    """A node's TLS certificate and key; times are seconds since 1970."""

    key: bytes
    certificate: bytes
    not_after: float
    issued_at: float
    rotate_at: float


def issue_leaf(identity: Identity, now: float) -> Leaf:
    """Create a P-256 key and certify it for `LEAF_LIFETIME_S`, starting an hour before `now`.

    now: seconds since 1970. The key is only kept in memory.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    start = datetime.fromtimestamp(int(now - BACKDATED_S), UTC)
    end = start + timedelta(seconds=LEAF_LIFETIME_S)
    name = x509.DNSName(host_name(identity.node_id))
    both = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
    builder = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([]))
        .issuer_name(_name(identity.node_id))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_only("digital_signature"), critical=True)
        .add_extension(both, critical=False)
        .add_extension(x509.SubjectAlternativeName([name]), critical=True)
    )
    return Leaf(
        key=key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
        certificate=identity.certify(builder).public_bytes(Encoding.PEM),
        not_after=end.timestamp(),
        issued_at=now,
        rotate_at=start.timestamp() + LEAF_LIFETIME_S * ROTATE_AFTER,
    )


@dataclass(frozen=True, slots=True)
class Presented:
    """The content of a checked leaf: its node id and validity in seconds since 1970."""

    node_id: bytes
    not_before: float
    not_after: float


@lru_cache(maxsize=_LEAVES_KEPT)
def read_leaf(pem: bytes) -> Presented:
    """Return whose leaf this is, by its signature; raises PeerError("bad-certificate").

    The handshake has already checked the chain. This second check does not depend on the
    library's rules for chains and names: one issuer, one name, one signature.
    """
    try:
        certificate = x509.load_pem_x509_certificate(pem)
        (issuer,) = certificate.issuer.get_attributes_for_oid(NameOID.COMMON_NAME)
        node_id = parse_id_text(str(issuer.value))
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        signed, signature = certificate.tbs_certificate_bytes, certificate.signature
    except _UNREADABLE as error:
        raise PeerError("bad-certificate", str(error) or type(error).__name__) from None
    if list(names) != [x509.DNSName(host_name(node_id))]:
        raise PeerError("bad-certificate", "the TLS certificate's name does not match its issuer")
    if not verify(node_id, signed, signature):
        raise PeerError("bad-certificate", "the TLS certificate has an invalid signature")
    return Presented(
        node_id,
        certificate.not_valid_before_utc.timestamp(),
        certificate.not_valid_after_utc.timestamp(),
    )
