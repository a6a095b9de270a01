"""How does a job go on when nodes are lost, or new ones join?

All of fault tolerance is here; a job without ``on_node_loss="continue"`` imports none of it. The
ranks agree on one *view* after the other, which lists the nodes that take part from some round on.
``ballot`` is that agreement as pure functions, ``service`` runs it over any wire, and ``engine``
is the part that takes a model's engine from one view to the next. ``transactions`` makes a round
end alike on all survivors, and ``session`` puts them together.

A node that may be lost is an MPI job of its own. User-Level Failure Mitigation within one job (Open
MPI 5.0.11, ``benchmarks/churn/within_mpi.py``) is not enough: each rank learns of a loss in another
round, so the ranks still need an agreement; the launcher ends the whole job if its daemon on a host
is killed; ``horovodrun`` cannot pass the flags; and Horovod aborts its communicator. A site is one
such node, since Horovod averages over all its hosts and cannot lose one.

``operations`` has another negotiation than ``collectives/``, which stays because the one that
survives lost nodes is several times slower.
"""
