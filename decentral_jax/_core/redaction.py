"""Keeps the secrets of stores out of messages."""

import os
import re

HIDDEN = "***"
SHORTEST_SECRET = 8  # characters; a shorter value would also match ordinary words

# `Path` merges the two slashes of a URL.
_SHORTENED = r"(?:s3a?|gc?s|az|azure|adl|abfss?|https?):/"
_SCHEME = rf"(?<![\w+-])(?!file:)(?:[\w+-]+://|{_SHORTENED})"
# A password may have any character, so it ends only at the last "@". Without one, the
# name may be a token, except in Azure's "container@account.dfs.core.windows.net".
_KEYS = r"(?:[^/:@\s]*:{any}*|[^/:@\s]+(?!@[\w-]+\.(?:dfs|blob)\.))(?=@)"
_KEYS_IN_ADDRESS = re.compile(f"({_SCHEME}){_KEYS.format(any='.')}", re.DOTALL)
_KEYS_IN_TEXT = re.compile(f"({_SCHEME})" + _KEYS.format(any=r"\S"))
_QUERY = re.compile(rf"({_SCHEME}[^\s?#]*[?#])[^\s'\"<)]+")
# S3 repeats a request that it refuses, with its token and its signature.
_ECHO = re.compile(
    r"<(Token-\d+|CanonicalRequest\w*|StringToSign\w*|SignatureProvided)>.*?(</\1>|$)",
    re.DOTALL,
)
_SECRET_VARIABLE = re.compile(r"(AWS|AZURE|GOOGLE)_\w*(KEY|TOKEN|SECRET|PASSWORD)")


def redacted(text: object) -> str:
    """Returns an address, or the message of a store's client, without its secrets.

    These are the keys before the "@" of a URL, what follows its "?" or "#", and the
    values of the providers' secret variables. Raise such a message `from None`, or the
    traceback prints the original.
    """
    text = _ECHO.sub("", str(text))
    for name, value in os.environ.items():
        if _SECRET_VARIABLE.fullmatch(name) and len(value.strip()) >= SHORTEST_SECRET:
            text = text.replace(value.strip(), HIDDEN)
    text = _KEYS_IN_TEXT.sub(rf"\1{HIDDEN}", text)
    return _QUERY.sub(rf"\1{HIDDEN}", text)


def redacted_address(address: object) -> str:
    """Like `redacted`, for a text that is one address, whose keys may have spaces."""
    return redacted(_KEYS_IN_ADDRESS.sub(rf"\1{HIDDEN}", str(address)))


def check_no_keys(name: str, address: str) -> None:
    """Raises for "s3://KEY:SECRET@bucket". Call it before other checks show the URL."""
    if _KEYS_IN_ADDRESS.search(address):
        raise ValueError(
            f"{name}={redacted_address(address)!r} has keys before its '@': remove "
            "them, and set the provider's variables, such as AWS_ACCESS_KEY_ID and "
            "AWS_SECRET_ACCESS_KEY. For an '@' in the path of a URL, write '%40'."
        )
