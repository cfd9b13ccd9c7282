"""The agent, which runs a job's tasks on one host, and its protocol with the launcher."""
