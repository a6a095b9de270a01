"""How does one round travel on one rank?

A ``Flight`` admits the round's chunks, sends and receives them stage by stage, and passes the
result on to the other ranks of the node.
"""
