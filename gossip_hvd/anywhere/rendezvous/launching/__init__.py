"""How are processes started, here and on other hosts, and who ends them?

``horovodrun`` starts one MPI job, and ends all hosts when one fails. A job that may lose nodes
needs the opposite, so this folder starts each node by itself, with the habits of ``horovodrun``.
"""
