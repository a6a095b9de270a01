"""Importing this lets a test's tiny model stand for a large one, whose steps are predicted."""

from gossip_hvd.engine import backward

backward.MIN_PREDICTED = 0
