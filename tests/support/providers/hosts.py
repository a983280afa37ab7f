"""The providers' real host names, on loopback. Libraries send other fields to these than to any other address.

`ModelServer` is also an HTTPS proxy that ends each tunnel itself, so no request leaves the machine.
"""

from __future__ import annotations

import atexit
import os
import shutil
import ssl
import tempfile
from datetime import UTC, datetime
from functools import cache
from pathlib import Path

OPENAI = "api.openai.com"
ANTHROPIC = "api.anthropic.com"
GEMINI = "generativelanguage.googleapis.com"
OPENROUTER = "openrouter.ai"
HOSTS = (OPENAI, ANTHROPIC, GEMINI, OPENROUTER, "api.groq.com", "api.mistral.ai", "api.deepseek.com", "api.cerebras.ai")

_INHERITED = "STAND_IN_CERTIFICATE"
"""Names the certificate of a process and its children, because a client and its server may be in different ones."""


def certificate() -> Path:
    """Return a temporary file with a self-signed certificate for `HOSTS`, and its key. It can sign no other."""
    if _INHERITED not in os.environ:
        folder = tempfile.mkdtemp(prefix="agentbook-certificate-")
        atexit.register(_remove, folder, os.getpid())
        file = Path(folder, "providers.pem")
        file.write_bytes(_self_signed())
        os.environ[_INHERITED] = str(file)
    return Path(os.environ[_INHERITED])


def _remove(folder: str, owner: int) -> None:
    if os.getpid() == owner:  # and not a forked child
        shutil.rmtree(folder, ignore_errors=True)


def _self_signed() -> bytes:
    from cryptography import x509  # most tests need no certificate
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=stand-in provider")
    valid = datetime(2020, 1, 1, tzinfo=UTC), datetime(2100, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), *valid)
    builder = builder.add_extension(x509.SubjectAlternativeName(map(x509.DNSName, HOSTS)), critical=False)
    pem = serialization.Encoding.PEM
    public = builder.sign(key, hashes.SHA256()).public_bytes(pem)
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return public + private


@cache
def server_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate())
    return context


def proxy_environment(proxy: str) -> dict[str, str]:
    """Return the variables with which a process sends all of its HTTPS requests to `proxy`, and trusts it."""
    variables = dict.fromkeys(("HTTPS_PROXY", "https_proxy"), proxy)
    variables |= dict.fromkeys(("NO_PROXY", "no_proxy"), "localhost,127.0.0.1")
    variables |= dict.fromkeys(("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", _INHERITED), str(certificate()))
    return variables | {"AIOHTTP_TRUST_ENV": "True"}  # LiteLLM's async client ignores a proxy without it
