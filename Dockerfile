# docker build -t gossip_hvd . && docker run --rm --gpus all --ipc=host gossip_hvd
# Leave out `--gpus all` on a machine without GPUs.
# Data loaders pass their batches through /dev/shm, and Docker's own 64 MB do not hold one.
# `--ipc=host` gives the container the host's; in its place, give `--shm-size` 4 GB for each rank.
# In this image PyTorch uses GPUs, also under Keras with KERAS_BACKEND=torch; TensorFlow does not.
# For TensorFlow on GPUs: --build-arg FRAMEWORKS=tensorflow --build-arg DEVICE=cuda
# For the CPU builds of PyTorch: --build-arg PIP_EXTRA_INDEX_URL=…, the index that pytorch.org names.
FROM debian:bookworm-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends \
        ca-certificates cmake g++ make openssh-client python3-dev python3-venv \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /opt/gossip_hvd
COPY . .
# make and pip read these from the environment.
ARG FRAMEWORKS=
ARG DEVICE=
ARG PIP_EXTRA_INDEX_URL=
RUN XDG_CACHE_HOME=/tmp/cache PIP_NO_CACHE_DIR=1 make setup && rm -rf /tmp/cache
ENV PATH=/opt/gossip_hvd/.venv/bin:$PATH \
    OMPI_ALLOW_RUN_AS_ROOT=1 \
    OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1
CMD ["python", "-m", "gossip_hvd", "info", "--check"]
