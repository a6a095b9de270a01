"""How fast is this cluster?

All ranks measure together: ``links`` between nodes and inside them, ``processors``, ``steps`` of
some methods on the real engine. ``findings`` says which node or link is slower than the others.
"""
