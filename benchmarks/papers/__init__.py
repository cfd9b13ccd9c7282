"""Experiments on the claims of the five papers that tf_syncdist implements."""
