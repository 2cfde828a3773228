# The image of every node, and of the `cluster` command: docker build --tag interbank .
FROM python:3.15-slim-trixie

COPY requirements/runtime.txt /opt/interbank/
# Wheels only: a source build would run build tools that are not pinned.
RUN pip install --no-cache-dir --only-binary :all: --require-hashes -r /opt/interbank/runtime.txt

COPY client /opt/interbank/client
COPY nodes /opt/interbank/nodes
COPY orchestrator /opt/interbank/orchestrator
ENV PYTHONPATH=/opt/interbank:/opt/interbank/client
# A new volume inherits the mode of its mount point, and Compose runs nodes as the owner of their keys.
RUN python -m compileall -q /opt/interbank && chmod -R a+rX /opt/interbank \
    && install -d -m 1777 /var/lib/interbank /var/lib/interbank-commit-log /var/lib/interbank-backups \
    && printf '#!/bin/sh\nexec python -P -m orchestrator.cli.inside "$@"\n' > /usr/local/bin/cluster \
    && chmod 755 /usr/local/bin/cluster

USER 65532:65532
WORKDIR /var/lib/interbank
ENTRYPOINT ["python", "-P", "-m", "orchestrator"]
