"""Sharded evaluation: the mechanism that validation in `fit` and `inference/` share."""
