# Build from the root of the repository: docker build -f deploy/Dockerfile -t tq .
# To record the commit in the image, add --build-arg TQ_REVISION=$(git rev-parse HEAD)
# The default image runs a broker. For workers, add --target worker -t tq-worker, start your own image with
# FROM tq-worker, and COPY your code.

ARG BASE=docker.io/library/python:3.15-slim

FROM ${BASE} AS build
WORKDIR /src
# Install the dependencies first, so that this layer stays cached when only tq's code changes.
COPY pyproject.toml README.md LICENSE ./
COPY deploy/constraints.txt deploy/hatch_build.py deploy/
RUN python3 -m venv /opt/tq && mkdir tq && touch tq/__init__.py && /opt/tq/bin/pip install --no-cache-dir --constraint deploy/constraints.txt '.[certs,grpc]'
COPY tq tq
ARG TQ_REVISION
RUN /opt/tq/bin/pip install --no-cache-dir --no-deps --force-reinstall .

FROM ${BASE} AS runtime
RUN useradd --system --uid 7379 --user-group --home-dir /var/lib/tq tq && install --directory --owner=tq --group=tq /var/lib/tq /etc/tq /srv/tq
COPY --from=build /opt/tq /opt/tq
ENV PATH=/opt/tq/bin:$PATH
USER 7379
ENTRYPOINT ["tq"]

# A worker has no volume, because Compose would keep it and hide the code of later images.
FROM runtime AS worker
WORKDIR /srv/tq

# A broker works in its volume, so that relative paths, such as the default data directory, survive the container.
FROM runtime AS broker
VOLUME /var/lib/tq
WORKDIR /var/lib/tq
EXPOSE 7379 7380 8080 9091
HEALTHCHECK --interval=10s --timeout=5s CMD ["python3", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:9091/health/live')"]
CMD ["broker", "--config", "/etc/tq/broker.toml"]
