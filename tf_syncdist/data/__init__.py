"""Divides the training input among workers, so that together they read what one process reads."""
