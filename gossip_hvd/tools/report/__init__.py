"""What do the files of an observed run say?

``run`` reads the files of all ranks. ``times``, ``pairs`` and ``curves`` compare ranks, ``report``
and ``advice`` say what is worth knowing, and ``page``, ``drawing`` and ``trace`` show it.
"""
