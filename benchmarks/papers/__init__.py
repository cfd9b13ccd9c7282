"""The claims of the five papers that tf_syncdist follows, each with what measures it."""
