"""Who measures with whom: every pair of nodes once, and as many pairs as possible at once."""

from __future__ import annotations


def matchings(nodes: int) -> list[dict[int, int]]:
    """Rounds of disjoint pairs in which each node meets each other node exactly once.

    One place stays, and the others move on by one in each round. If the number of nodes is odd, one
    node rests in each round.

    Returns:
        For each round the partner of each node that has one.

    Example:
        >>> from gossip_hvd.analysis.measure.pairs import matchings
        >>> matchings(4)[0]
        {0: 3, 3: 0, 1: 2, 2: 1}
    """
    size = nodes + nodes % 2
    rounds = []
    for turn in range(size - 1):
        places = [0, *(1 + (place + turn) % (size - 1) for place in range(size - 1))]
        pairs = ((places[k], places[-1 - k]) for k in range(size // 2))
        met = [pair for pair in pairs if max(pair) < nodes]
        rounds.append({a: b for pair in met for a, b in (pair, pair[::-1])})
    return rounds
