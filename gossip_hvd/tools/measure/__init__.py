"""How fast is this cluster?

All ranks measure together: ``links`` between nodes and inside them, how ``busy`` the processors
are, and ``steps`` of some methods on the real engine.
"""
