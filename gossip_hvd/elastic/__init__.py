"""How does a job go on when nodes are lost, or new ones join?

All of fault tolerance is here; a job without ``on_node_loss="continue"`` imports none of it. The
ranks agree on one *view* after the other, which lists the nodes that take part from some round on.
``ballot`` is that agreement as pure functions, ``service`` runs it over any wire, and ``engine``
is the part that takes a model's engine from one view to the next. ``session`` puts them together.
"""
