"""How do values become JSON, and how is JSON from a file or another rank checked?

``json_values`` writes and parses JSON text, and checks the type of each value that was read.
``state_tree`` converts nested state, such as a ``state_dict``, to JSON and a list of tensors.
``value_types`` has its conversions for the types that JSON lacks. Nothing is pickled.
``whole_files`` writes a small file atomically.
"""
