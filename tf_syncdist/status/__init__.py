"""The status page: a job's live dashboard, JSON status and Prometheus metrics over HTTP."""
