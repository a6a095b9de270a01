"""What do a long link, uneven steps, unequal machines and packet loss cost machines that meet?

``rows`` says what is compared, ``hosts`` runs it on the testbed, ``machine`` is the program of each
host, and ``report`` keeps the figures and makes the table. benchmarks/README.md has the method.
"""
