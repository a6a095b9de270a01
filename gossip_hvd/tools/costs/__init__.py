"""What will a step cost?

Pure functions of a method's own plan, a model and the numbers of a cluster. ``predict`` answers for
one method; ``recommend`` chooses a row of the table of choices. Nothing here
measures or sends anything.
"""
