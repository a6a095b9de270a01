"""Draws one permutation at a time, as a reference for the arrays of ``seeded_random``."""

from gossip_hvd.seeded_random import GAMMA, derangements, key, mix


def permutation(n, seed, round, segment=0):
    """One uniform random permutation of range(n), computed without NumPy."""
    low = (n - 1).bit_length()
    base = key(seed, round, segment)
    ranks = [mix(base + (label + 1) * GAMMA) >> low for label in range(n)]
    return sorted(range(n), key=ranks.__getitem__)


def derangement(n, seed, round, segment=0):
    """One uniform random derangement of range(n)."""
    return derangements(n, seed, round, (segment,))[0].tolist()
