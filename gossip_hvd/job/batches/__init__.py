"""How are the samples of each step divided among ranks and machines of unequal speed?

``shares.py`` and ``step_division.py`` are the arithmetic. ``speeds.py`` lets the ranks agree on a
division, ``step_planner.py`` changes it by measured speeds, and ``sample_weight.py`` weighs the
gradients so that every sample counts equally.
"""
