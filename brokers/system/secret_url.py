"""A URL that may contain a secret. The engine core uses this module, so it cannot import ``urllib``."""

from __future__ import annotations

import re
from typing import Final, Literal, NoReturn

MASK: Final = "********"
"""Displayed in place of a secret."""
PublicPart = Literal["scheme", "host", "path"]
"""The last part of a URL that may be displayed. A webhook's token is in its path, and a chat URL's in its host."""

_PARTS: Final = re.compile(r"([\w+.-]*://)?(.*@)?([^/?#]*)([^?#]*)(.?).*", re.DOTALL)
_TRUNCATED_PASSWORD: Final = re.compile(r"[\w.%-]*:(?!\d*(?:[,;.:)]?$|[,\s]+\w+:$)|:)")
# A password can contain spaces and quotes, so a URL extends to the last "@" before the next URL.
_URL_IN_TEXT: Final = re.compile(r"""://(?:(?:(?![\s,"']\w+://).){0,8192}@)?[^\s"'?]*(?:\?[^"\n]*)?""")
_TOKEN: Final = re.compile(r"[^/?&=@:#,]{5,}")
_ESCAPES: Final = re.compile(r"(?:%[0-9A-Fa-f]{2})+")


class SecretUrl:
    """A URL, valid or not, that prints without its user, password, query and fragment, and cannot be serialized."""

    __slots__ = ("_masked", "_text")

    def __init__(self, text: str = "", public: PublicPart = "host") -> None:
        self._text = text
        self._masked = _mask(text, public)

    def reveal(self) -> str:
        """Return the whole URL. Pass it only to the code that connects."""
        return self._text

    def redact(self, text: str) -> str:
        """Mask the secret parts of this URL in ``text``, such as the error of a server or a library."""
        tokens = {*_TOKEN.findall(self._text), *re.findall(r"://[^:/]*:(.+)@", self._text)}
        tokens |= {percent_decode(token, "replace") for token in tokens}
        tokens |= {*_TOKEN.findall("/".join(tokens))}
        for token in sorted((token for token in tokens if token not in self._masked), key=len, reverse=True):
            text = text.replace(token, MASK)
        return text

    def __repr__(self) -> str:
        return self._masked

    def __bool__(self) -> bool:
        return bool(self._text)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, SecretUrl) and self._text == other._text

    def __hash__(self) -> int:
        return hash(self._text)

    def __getstate__(self) -> NoReturn:
        raise TypeError(f"cannot serialize the secret URL {self}; use str() or reveal()")


def _mask(text: str, public: PublicPart) -> str:
    if not text or (public == "path" and re.match(r"[.~]*/(?!/)", text)):  # A local directory has no secret.
        return text
    scheme, user, host, path, delimiter = _PARTS.findall(text)[0]
    # Either the password contains a delimiter, or the "@" belongs to a later secret part.
    is_ambiguous = re.search("[?#]" if public == "path" else "[/?#]", user) or _TRUNCATED_PASSWORD.match(host)
    if is_ambiguous or public == "scheme" or (public == "host" and not scheme):
        return f"{scheme}{MASK}"
    if public == "host" and path.strip("/"):
        path = f"/{MASK}"
    return f"{scheme}{user and MASK + '@'}{host}{path}{delimiter and delimiter + MASK}"


def redact_urls(text: str, public: PublicPart = "host") -> str:
    """Mask each URL in text from another program, as ``SecretUrl`` does. In case of doubt, too much is masked."""
    return _URL_IN_TEXT.sub(lambda url: _mask(url[0], public), text)


def percent_decode(text: str, errors: str = "strict") -> str:
    return _ESCAPES.sub(lambda run: bytes.fromhex(run[0].replace("%", "")).decode(errors=errors), text)
