"""Makes the key of a node, and the request for its certificate.

corrald runs this module as a program, because the library `cryptography` is large, and its import would delay
heartbeats. The program writes the key and the request to its standard output, as a JSON array of two PEM texts.
"""

import json
import sys

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec


def new_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def key_bytes(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def request_for(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Returns a request (PKCS #10) as PEM. It has no names, because the signer decides about them."""
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, hashes.SHA256())
    return request.public_bytes(serialization.Encoding.PEM)


if __name__ == "__main__":
    made = new_key()
    json.dump([key_bytes(made).decode(), request_for(made).decode()], sys.stdout)
