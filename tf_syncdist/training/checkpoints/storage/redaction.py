"""Keeps the passwords in URLs out of messages."""

import re

# The slash is single in a URL that has passed through `pathlib`.
_PASSWORD = re.compile(r"(:/{1,2}[^/:\s]*:)[^/]*@")


def without_password(text: str) -> str:
    """Returns `text` with the password of each URL replaced by asterisks."""
    return _PASSWORD.sub(r"\1***@", text)
