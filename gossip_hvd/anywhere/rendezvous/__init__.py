"""How do the machines of a job find each other, and who starts their processes?

``arrival`` is the way of a node into a job: ``port`` opens its port, ``meeting`` finds the others,
and ``connectivity`` checks that all pairs can connect. ``launching`` starts processes here and on
other hosts. ``lost_rows`` lets a job wait for a lost machine; how it survives the loss, and how a
node joins, is in ``elastic``.
"""
