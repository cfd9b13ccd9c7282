"""Keeps the passwords in URLs out of messages and checkpoints."""

import re

# The slash is single in a URL that has passed through `pathlib`.
_PASSWORD = re.compile(r"(:/{1,2}[^/:\s]*:)[^/]*@")


def without_password(text: str) -> str:
    """Returns `text` with the password of each URL replaced by asterisks."""
    return _PASSWORD.sub(r"\1***@", text)


def with_password_from(known_url: str, url: str) -> str:
    """Undoes `without_password` if both URLs have the same user and host."""
    origin = "/".join(known_url.split("/")[:3]) + "/"
    redacted = without_password(origin)
    return origin + url.removeprefix(redacted) if url.startswith(redacted) else url
