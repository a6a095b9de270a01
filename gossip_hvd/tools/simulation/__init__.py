"""What does a method do to many nodes, if all are computed at once?

The same ``Method`` objects plan and mix as in a job. But there are no ranks and no messages here:
all nodes take their step together, and a round is x ← W x on one array with a row for each node.
"""
