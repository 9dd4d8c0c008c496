"""The codec that makes values unreadable to the cluster."""

import base64
import hmac
import os
import re
from collections.abc import Iterable
from typing import Final

from raftq.app.errors import UndecodableValue
from raftq.client.arguments.user_warnings import warn_caller
from raftq.protocol.diagnosis import RESTORE_EFFECT
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.wire.encoded import PREFIX, EncodedForm

_HEAD: Final = PREFIX + EncodedForm.ENCRYPTED
_KEY_BYTES_MIN: Final = 32
_KEY_ID_BYTES: Final = 4
_NONCE_BYTES: Final = 16
_TAG_BYTES: Final = 16
_HEADER_BYTES: Final = len(_HEAD) + _KEY_ID_BYTES + _NONCE_BYTES
OVERHEAD_BYTES: Final = _HEADER_BYTES + _TAG_BYTES
_GENERATED: Final = r"[\w+/-]{32}"
"""A part of a key in base64 or hex. Spaces and punctuation are valid in any other key."""
_FILE_SYNTAX: Final = {
    "a byte order mark": "\ufeff",
    "a line break": r"[\r\n]",
    "quotes": rf"""^[\[(]?b?(["']).*\1[\])]?$|^[\u2018-\u201e]|{_GENERATED}=*["']$""",
    "a comment": rf"^# |^\S{{32,}}\s+#|^#{_GENERATED}[\w+/=-]*$",
    "a name": r"(?i)^(export )?(\w+_)?(key|secret)s?(_\w+)?=|^\w+=([\w+/-]{43}=|[0-9a-f]{64})$",
    "a separator": rf"[\s,]{_GENERATED}|{_GENERATED}=*(\s|,|\\n|[;\]]$|[;=]{_GENERATED})",
    "an invisible character": r"[\x00-\x1f\u200b-\u200f\u2060]",
}


class _Verbatim(bytes):
    """A secret that is not checked for the syntax of a file."""

    def __repr__(self) -> str:
        return "<verbatim key>"

    __str__ = __repr__


class Key:
    """One secret, from which a separate key is derived for each purpose."""

    def __init__(self, secret: bytes) -> None:
        from cryptography.hazmat.primitives.ciphers.aead import AESSIV

        self.id: Final = hmac.digest(secret, b"raftq key id", "sha256")[:_KEY_ID_BYTES]
        self._cipher: Final = AESSIV(hmac.digest(secret, b"raftq encryption", "sha512"))
        self._digest_key: Final = hmac.digest(secret, b"raftq digests", "sha256")

    def encrypt(self, plain: bytes) -> bytes:
        header = _HEAD + self.id + os.urandom(_NONCE_BYTES)
        return header + self._cipher.encrypt(plain, [header])

    def decrypt(self, stored: bytes) -> bytes:
        from cryptography.exceptions import InvalidTag

        try:
            return self._cipher.decrypt(stored[_HEADER_BYTES:], [stored[:_HEADER_BYTES]])
        except InvalidTag, ValueError:
            raise UndecodableValue(
                f"a value was changed after it was encrypted with key {self.id.hex()}; restore it "
                f"from a backup, but note that {RESTORE_EFFECT}"
            ) from None

    def digest(self, data: bytes) -> bytes:
        """Return 32 bytes that depend on the data, but do not confirm a guess of it."""
        return hmac.digest(self._digest_key, data, "sha256")


class Encrypt:
    """Encrypts an App's values, so that the nodes, their history and backups cannot reveal them.

    It covers arguments, headers, results, steps, signals, progress, feed items, kept logs and the
    messages of errors. Names, ids, explicit keys, sizes and the classes of errors stay readable.

    Example:
        >>> from raftq.codecs import Encrypt
        >>> key = Encrypt.new_key()  # Keep it with your other secrets.
        >>> app = App(codecs=[Encrypt([key])])

    Args:
        keys: Random secrets of at least 32 characters, as a list or as one string with commas. The
            first one encrypts, and all of them decrypt. Quotes, comments and line breaks are
            part of a key, and cause a warning.
        readable_errors: Whether to leave the messages and tracebacks of errors unencrypted, so that
            the dashboard shows them. They often quote arguments. Defaults to False.

    Raises:
        InvalidRequest: There is no key, or a key is too short.
    """

    def __init__(
        self, keys: str | bytes | Iterable[str | bytes], *, readable_errors: bool = False
    ) -> None:
        secrets = _secrets_of(keys)
        numbered = [*enumerate(secrets, 1)]
        if isinstance(keys, str) and secrets[0][0] == secrets[-1][-1]:  # Quotes around all keys?
            numbered.append((1, secrets[0] + secrets[-1][-1:]))
        for number, secret in numbered:
            if syntax := _file_syntax_in(secret):
                warn_caller(
                    f"key {number} of Encrypt includes {syntax} as a part of the key. If values "
                    "are already encrypted with it, do not edit it: write "
                    "Encrypt(Encrypt.verbatim(keys)). Otherwise pass only the keys, as a list or "
                    "as one string with commas"
                )
                break
        self._keys: Final = [Key(secret) for secret in secrets]
        self.readable_errors: Final = readable_errors

    def __repr__(self) -> str:
        return f"<Encrypt with keys {', '.join(self.key_ids)}>"

    @staticmethod
    def new_key() -> str:
        """Return a new random key. `openssl rand -base64 32` prints an equivalent one."""
        return base64.b64encode(os.urandom(_KEY_BYTES_MIN)).decode()

    @staticmethod
    def verbatim(keys: str | bytes | Iterable[str | bytes]) -> list[bytes]:
        """Declare that any quotes, comments and line breaks are meant to be part of the keys.

        Example:
            >>> from raftq.codecs import Encrypt
            >>> quoted, new = f'"{Encrypt.new_key()}"', Encrypt.new_key()
            >>> codec = Encrypt([*Encrypt.verbatim(quoted), new])

        Args:
            keys: Exactly what `Encrypt` received when it encrypted the existing values.

        Raises:
            InvalidRequest: There is no key, or a key is too short.
        """
        return [_Verbatim(secret) for secret in _secrets_of(keys)]

    @property
    def key_ids(self) -> list[str]:
        """The ids by which errors name the keys, in the order of the keys. They are not secret."""
        return [key.id.hex() for key in self._keys]

    def _decrypt(self, stored: bytes) -> bytes:
        key_id = key_id_of(stored)
        for key in self._keys:
            if key.id == key_id:
                return key.decrypt(stored)
        raise UndecodableValue(
            f"a value is encrypted with key {key_id.hex()}, but this App has only "
            f"{', '.join(self.key_ids)}; add that key to Encrypt(…)"
        )


def key_id_of(stored: bytes) -> bytes:
    return stored[len(_HEAD) : len(_HEAD) + _KEY_ID_BYTES]


def _file_syntax_in(secret: bytes) -> str | None:
    """Name the quotes, comments or line breaks in a text key, which is lost if they are edited.

    They cannot be stripped, because released versions have encrypted values with the whole text.
    """
    # A text key has 32 printable characters in a row, with NUL bytes between in UTF-16 or UTF-32.
    is_binary = not re.search(rb"(?:[ -~]\0{0,3}){32}", secret)
    if is_binary or isinstance(secret, _Verbatim):
        return None
    text = secret.decode(errors="replace")
    return next((name for name, pattern in _FILE_SYNTAX.items() if re.search(pattern, text)), None)


def _secrets_of(keys: str | bytes | Iterable[object]) -> list[bytes]:
    if isinstance(keys, str):
        keys = keys.split(",")
    elif isinstance(keys, bytes):
        keys = [keys]
    secrets: list[bytes] = []
    for number, key in enumerate(keys, 1):
        secret = key.strip().encode(errors="surrogateescape") if isinstance(key, str) else key
        if not isinstance(secret, bytes) or len(secret) < _KEY_BYTES_MIN:
            raise InvalidRequest(
                f"key {number} of Encrypt is not a string of at least {_KEY_BYTES_MIN} characters; "
                "create one with Encrypt.new_key() or `openssl rand -base64 32`"
            )
        secrets.append(secret)
    if not secrets:
        raise InvalidRequest("Encrypt needs at least one key; create one with Encrypt.new_key()")
    return secrets
