"""What will a job do, and what has it done? No training imports this folder.

commands/                  the command line
costs/                     predicts the time of a step
measure/                   benchmarks a cluster
report/                    reads the files of an observed run
simulate.py, simulation/   run methods on virtual nodes, also on ``torch_problems/``
info/                      reports the installation, and tests it
"""
