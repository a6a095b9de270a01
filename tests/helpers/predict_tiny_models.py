"""Importing this lets a test's tiny model stand for a large one, whose steps are predicted.

Its buckets leave one by one, as they do on a slow link, and not in one batch after backward.
"""

from gossip_hvd.engine.flights import backward
from gossip_hvd.job import batching

backward.MIN_PREDICTED = batching.MAX_BATCH = 0
