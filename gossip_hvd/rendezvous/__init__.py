"""How do the machines of a job find each other, and who starts their processes?

``launching`` starts processes here and on other hosts. This folder knows nothing of membership:
what happens when a node is lost or joins is in ``elastic``.
"""
