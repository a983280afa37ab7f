"""TLS with the embedded server, which a client recognizes by its certificate's fingerprint.

No certificate authority, host name or date is involved, so neither the system's trust store nor its clock matters.
"""

from __future__ import annotations

import hashlib
import ssl


def pinned_context() -> ssl.SSLContext:
    """Return a context that accepts any certificate. Call `check_pin` after the handshake, before sending anything."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def check_pin(peer: ssl.SSLObject | ssl.SSLSocket, fingerprint: str | None) -> None:
    """Raise `ConnectionError` unless the peer has proved that it holds the key of the expected certificate."""
    certificate = peer.getpeercert(binary_form=True) or b""
    if hashlib.sha256(certificate).hexdigest() != fingerprint:
        raise ConnectionError("another program is listening on the server's port")
