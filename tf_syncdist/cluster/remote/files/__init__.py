"""The user's files: which ones a job needs, and how `--copy` sends them."""
