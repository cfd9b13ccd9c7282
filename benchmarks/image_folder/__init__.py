"""An input-bound `fit` on one and on two hosts."""
