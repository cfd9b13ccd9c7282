"""Sharded evaluation: what validation in `fit` and `strategies/inference/` share."""
