"""How do the machines of a job find each other, and who starts their processes?

``arrival`` is the way of a node into a job: ``port`` opens its port, ``meeting`` finds the others,
and ``connectivity`` checks that all pairs can connect. ``launching`` starts processes here and on
other hosts. What happens when a node is lost or joins is in ``elastic``.
"""
