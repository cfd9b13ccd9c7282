"""What the strategies that mix models have in common."""
