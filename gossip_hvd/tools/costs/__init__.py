"""What will a step cost? Nothing here measures or sends anything.

prediction.py              the formula of a step; read it first
job.py, speeds.py          its inputs: the model and the links
rounds.py                  the bytes that a method sends
comparison.py              the default against Horovod, gossip and one machine, for ``plan``
measured.py                the links in a file of ``bench``
trainable.py               the size of a model in a safetensors file
"""
