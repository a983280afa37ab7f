"""The options with which nats-py logs in to the user's own server: a credentials file, and a client certificate."""

# pyright: basic

from __future__ import annotations

import base64
import re
import ssl
from importlib.util import find_spec
from pathlib import Path

from agentbook.base.errors import ConfigError
from agentbook.base.settings import Settings
from agentbook.base.text_decoding import utf8_text

_JWT = re.compile(r"BEGIN NATS USER JWT-+\s+(\w[\w.=-]*)")
_SEED = re.compile(r"BEGIN USER NKEY SEED-+\s+(S[A-Z2-7]{57})\b")


def login_options(settings: Settings) -> dict[str, object]:
    """Return the keyword arguments for nats-py's `connect`. Raises `ConfigError`."""
    options: dict[str, object] = {}
    if settings.nats_credentials is not None:
        file = _CredentialsFile(settings.nats_credentials.expanduser().absolute())
        options.update(user_jwt_cb=file.jwt, signature_cb=file.sign)
    if settings.nats_cert is not None:
        context = ssl.create_default_context()
        key = settings.nats_key and settings.nats_key.expanduser()
        try:
            context.load_cert_chain(settings.nats_cert.expanduser(), key, password="")  # None would prompt for one
        except OSError as error:
            raise ConfigError(
                f"Cannot load nats_cert={settings.nats_cert} with nats_key={key}: expected a certificate and its "
                f"unencrypted key, as PEM and not in UTF-16 ({error.strerror})."
            ) from None
        options["tls"] = context
    return options


class _CredentialsFile:
    """A ``.creds`` file, which is read for each login because it may have been renewed.

    nats-py's own reader takes the carriage return of a Windows line end for a part of the seed.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._read()
        if find_spec("nkeys") is None:
            raise ConfigError('nats_credentials needs the package nkeys. Run `pip install "nats-py[nkeys]"`.')

    def jwt(self) -> bytes:
        jwt, _ = self._read_again()
        return jwt

    def sign(self, nonce: str) -> bytes:
        import nkeys

        _, seed = self._read_again()
        return base64.b64encode(nkeys.from_seed(bytearray(seed)).sign(nonce.encode()))

    def _read(self) -> tuple[bytes, bytes]:
        try:
            text = utf8_text(self._path.read_bytes(), f"nats_credentials {self._path}")
        except OSError as error:
            raise ConfigError(
                f"Cannot read nats_credentials: {error.strerror}. Set it to a .creds file's path."
            ) from None
        jwt = _JWT.search(text)
        seed = _SEED.search(text)
        if jwt is None or seed is None:
            raise ConfigError(
                f"Invalid nats_credentials {self._path}: expected a .creds file, with a user's JWT and seed."
            )
        return jwt[1].encode(), seed[1].encode()

    def _read_again(self) -> tuple[bytes, bytes]:
        try:
            return self._read()
        except ConfigError as error:  # the file may be half written, and nats-py retries after an OSError
            raise OSError(str(error)) from error
