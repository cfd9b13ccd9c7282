"""The launcher's side of a job on several hosts."""
