"""The secrets that the launcher creates for a job: its token, and the key in the dashboard's link.

Tasks get both through their environment. The link is printed, so it may end up in a file that
others can read. Its key is therefore unrelated to the token, and works only for the job's owner.
"""

import os
import secrets

TOKEN_VARIABLE = "TF_SYNCDIST_TOKEN"
LINK_KEY_VARIABLE = "TF_SYNCDIST_STATUS_KEY"

PRINTED_LINK_VARIABLE = "TF_SYNCDIST_STATUS_LINK"
"""The link that the launcher has printed. A task prints its own if the script has changed it."""


def job_token() -> str:
    """Returns the user's token, or else a new one."""
    return os.environ.get(TOKEN_VARIABLE) or secrets.token_hex(32)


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
