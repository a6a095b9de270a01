"""World-wide operations matched by name, where Horovod cannot carry them out or is slower.

Any thread asks for operations, all ranks agree on their order, and one thread executes them. On
every rank an operation ends with its result, or with an error that names it.
"""
