"""The secrets that the launcher creates for a job: its token, and the key in the dashboard's link.

Tasks get both through their environment. The link is printed, so it may end up in a file that
others can read. Its key is therefore unrelated to the token, and works only for the job's owner.
"""

import os
import secrets
import string

from tf_syncdist.errors import CredentialsError

TOKEN_VARIABLE = "TF_SYNCDIST_TOKEN"
LINK_KEY_VARIABLE = "TF_SYNCDIST_STATUS_KEY"

PRINTED_LINK_VARIABLE = "TF_SYNCDIST_STATUS_LINK"
"""The link that the launcher has printed. A task prints its own if the script has changed it."""

# Longer than any valid token, so that a wrong file is rejected without being read in full.
_MAX_FILE_LENGTH = 1 << 16


def job_token() -> str:
    """Returns the user's token, or else a new one."""
    return os.environ.get(TOKEN_VARIABLE) or secrets.token_hex(32)


def read_token(path: str) -> str:
    """Returns the token in a file, without a byte-order mark and the end of its line."""
    try:
        with open(path, encoding="utf-8-sig", errors="surrogateescape", newline="") as file:
            token = file.read(_MAX_FILE_LENGTH).strip(string.whitespace)
    except OSError as error:
        problem = f"cannot be read ({error.strerror}). Check the path and the file's permissions"
    else:
        if token and "\0" not in token:
            return token
        problem = "contains NUL characters, as UTF-16 does. Save it as UTF-8"
        problem = problem if token else "is empty. Write the token to it"
    raise CredentialsError(
        f"--token_file must name a file with the job's token. Received: token_file={path!r}, which "
        f"{problem}."
    )


def new_link_key() -> str:
    return secrets.token_hex(16)


def link_key() -> str:
    """Returns the key that the launcher has given this task, or an empty string."""
    return os.environ.get(LINK_KEY_VARIABLE, "")


def status_link(host: str, port: int, key: str, uses_tls: bool = False) -> str:
    """Returns the dashboard's URL. The key is in the path, so that relative URLs keep it."""
    return f"{'https' if uses_tls else 'http'}://{host}:{port}/" + (f"{key}/" if key else "")


def is_printed(link: str) -> bool:
    """Returns whether this task's launcher has printed `link`."""
    return link == os.environ.get(PRINTED_LINK_VARIABLE)
