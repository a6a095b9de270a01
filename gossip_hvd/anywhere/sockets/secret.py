"""Derives a job's TLS certificate from its shared secret.

Every machine derives the same Ed25519 key with scrypt, and signs the same certificate with it. TLS
then proves to each end that the other has the key. Traffic keys come from TLS's own key exchange,
so a recording stays unreadable even if the secret becomes known later.
"""

from __future__ import annotations

import secrets
from datetime import datetime
from functools import cache

from gossip_hvd.anywhere.sockets.channel import Tls
from gossip_hvd.errors import ConfigError


def new_secret() -> str:
    """Return 192 random bits as text that no shell or manifest needs to quote."""
    return f"gh{secrets.token_hex(24)}"


@cache
def tls_of(secret: str) -> Tls:
    """Return the TLS contexts that accept only holders of this secret.

    Raises:
        ConfigError: if the package cryptography is missing.
    """
    try:
        from cryptography import x509
        from cryptography.hazmat.primitives import serialization
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
        from cryptography.hazmat.primitives.kdf.scrypt import Scrypt
    except ImportError:
        raise ConfigError("a job with a secret needs: pip install cryptography") from None

    # Any caller sees the public key, and could test guesses against it. So the derivation is slow.
    derivation = Scrypt(b"gossip_hvd TLS identity 1", length=32, n=1 << 14, r=8, p=1)
    seed = derivation.derive(secret.encode(errors="surrogateescape"))
    key = Ed25519PrivateKey.from_private_bytes(seed)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "gossip_hvd")])
    certificate = (
        x509.CertificateBuilder()
        .issuer_name(name)
        .subject_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(datetime(1970, 1, 1))  # No machine's clock matters.
        .not_valid_after(datetime(9999, 1, 1))
        .sign(key, None)
    )
    password, pem = secrets.token_hex(32), serialization.Encoding.PEM
    encryption = serialization.BestAvailableEncryption(password.encode())
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, encryption)
    return Tls(certificate.public_bytes(pem).decode(), private.decode(), password)
