"""Creates a cluster's CA and issues node certificates. Keys use ECDSA P-256, which is widely supported and fast."""

import datetime
import ipaddress
from typing import Final

import attrs
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

CLOCK_SKEW_ALLOWANCE: Final = datetime.timedelta(hours=1)
"""How far a certificate is backdated, so that machines with a slow clock accept it."""
KEY_USAGES: Final = (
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


@attrs.frozen
class KeyPair:
    """A certificate and its private key in PEM format, and the Unix time at which the certificate expires."""

    certificate: bytes
    key: bytes = attrs.field(repr=False)
    expires_at: float


def create_ca(name: str, now_s: float, days: int) -> KeyPair:
    """Create a self-signed CA that can sign node and client certificates, but no intermediate CAs."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _build_name(f"{name} CA")  # A node with the CA's name would look self-signed.
    builder = (
        _start_certificate(subject, subject, key.public_key(), now_s, days)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_build_key_usage("key_cert_sign", "crl_sign"), critical=True)
    )
    return _sign(builder, key, key)


def issue(ca_cert_pem: bytes, ca_key_pem: bytes, name: str, hosts: list[str], now_s: float, days: int) -> KeyPair:
    """Issue a node certificate for both server and client authentication.

    Raises ``ValueError`` if the CA certificate or key is invalid, or if they do not match.
    """
    ca_cert = x509.load_pem_x509_certificate(ca_cert_pem)
    ca_key = load_pem_private_key(ca_key_pem, None)
    if not isinstance(ca_key, ec.EllipticCurvePrivateKey) or ca_key.public_key() != ca_cert.public_key():
        raise ValueError("the private key does not match the CA certificate")
    key = ec.generate_private_key(ec.SECP256R1())
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    ca_key_id = ca_cert.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    builder = (
        _start_certificate(_build_name(name), ca_cert.subject, key.public_key(), now_s, days)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_build_key_usage("digital_signature"), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectAlternativeName([_build_alt_name(host) for host in hosts]), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(ca_key_id), critical=False)
    )
    return _sign(builder, key, ca_key)


def _start_certificate(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, now_s: float, days: int
) -> x509.CertificateBuilder:
    """Return a builder for a certificate that is valid for ``days``, backdated so that slow clocks accept it."""
    now = datetime.datetime.fromtimestamp(now_s, datetime.UTC)
    return (
        x509.CertificateBuilder(issuer, subject, key, x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW_ALLOWANCE)
        .not_valid_after(now + datetime.timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _sign(
    builder: x509.CertificateBuilder, key: ec.EllipticCurvePrivateKey, ca_key: ec.EllipticCurvePrivateKey
) -> KeyPair:
    """Sign a certificate with ``ca_key``, and return it in PEM format together with its own private ``key``."""
    certificate = builder.sign(ca_key, hashes.SHA256())
    return KeyPair(
        certificate.public_bytes(Encoding.PEM),
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
        certificate.not_valid_after_utc.timestamp(),
    )


def _build_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _build_key_usage(*uses: str) -> x509.KeyUsage:
    return x509.KeyUsage(**{use: use in uses for use in KEY_USAGES})


def _build_alt_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host.encode("idna").decode())
