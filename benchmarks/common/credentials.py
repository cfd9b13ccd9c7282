"""The token and TLS certificates that the launcher creates for a job on several hosts."""

import pathlib
from collections.abc import Sequence

from tf_syncdist.cluster.job_secrets import job_token
from tf_syncdist.cluster.remote import certificates


def create(addresses: Sequence[str], directory: pathlib.Path) -> dict[str, str]:
    """Writes the certificates to `directory`, and returns the workers' environment variables."""
    environment = {"TF_SYNCDIST_TOKEN": job_token()}
    for variable, data in certificates.make(addresses).items():
        (directory / variable).write_bytes(data)
        environment[variable] = str(directory / variable)
    return environment
