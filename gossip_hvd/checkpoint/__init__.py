"""Checkpoints of a whole job: one file for each node, all complete or none used.

    directory/checkpoint-000007/manifest.json            names all files, their sizes and digests
    directory/checkpoint-000007/node0000.safetensors     the state of all ranks of node 0

``state_tree`` converts nested state to JSON and tensors. ``tensors`` is the format of
a file, ``content`` says where a rank's state lies in it, and ``manifest`` lists the files.
``folder`` reads and writes them on one rank, ``job`` on all ranks together, whose ``directories``
must fit; ``trainings`` says whose checkpoints a save may prune, and ``together`` begins again if a
node is lost meanwhile. ``merge`` makes one state for a job with other nodes, of the ``means`` that
are valid. ``format`` converts a framework's state to a tree and tensors, and ``serializer`` these
to bytes for a node that joins a running job. Nothing is unpickled.
"""
