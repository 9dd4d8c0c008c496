# The whole package in one image: `raftqd` by default, and `raftq` for everything else.
#
# BASE may be any image with Python 3.15 or newer and its venv module; deploy/offline/README.md
# builds without a network.
ARG BASE=python:3.15-slim-bookworm

FROM ${BASE} AS build
ARG PIP_NO_INDEX
ARG PIP_FIND_LINKS
WORKDIR /src
# The wheels are built here because PySyncObj has none, and so that the final image needs no pip.
# An application's image installs the two in /opt/raftq/wheels, which suit every version of Python.
COPY deploy/offline/wheels/ /offline/
COPY pyproject.toml README.md hatch_build.py deploy/requirements.txt ./
COPY cluster/raftq/ cluster/raftq/
COPY storage/raftq/ storage/raftq/
COPY client/raftq/ client/raftq/
COPY client/startup/ client/startup/
RUN python3 -m venv /tools \
    && /tools/bin/pip wheel --no-cache-dir --use-pep517 --wheel-dir /wheels \
        --constraint requirements.txt . \
    && python3 -m venv --without-pip /opt/raftq \
    && /tools/bin/pip --python /opt/raftq/bin/python install \
        --no-cache-dir --no-index --find-links /wheels raftq \
    && mkdir /opt/raftq/wheels \
    && cp /wheels/raftq-*.whl /wheels/pysyncobj-*.whl /opt/raftq/wheels/

FROM ${BASE}
LABEL org.opencontainers.image.title="raftq" \
      org.opencontainers.image.description="A task queue that survives its own servers"
COPY --from=build /opt/raftq /opt/raftq
# The data directory is one level below the volume, because a volume may contain lost+found and a
# new node requires an empty directory. OpenShift runs the image as an arbitrary user of group 0.
RUN install --directory --owner=10001 --group=0 --mode=0770 /var/lib/raftq /var/lib/raftq-started
ENV PATH=/opt/raftq/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    RAFTQ_DATA_DIR=/var/lib/raftq/node
VOLUME ["/var/lib/raftq"]
USER 10001:10001
# The native protocol, HTTP, and the peer port.
EXPOSE 7601 7611 7621
# raftqd transfers leadership, finishes its requests and exits within RAFTQ_DRAIN_TIMEOUT_MS.
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=5s --start-period=30s --retries=3 \
    CMD ["raftq", "node", "ready"]
CMD ["raftqd"]
